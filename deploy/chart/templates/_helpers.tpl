{{/* The assigners' addresses: assigner-0.assigner:7400,.. */}}
{{- define "mandoline.assigners" -}}
{{- range $index := until (int .Values.assigner.replicas) -}}
{{- if $index }},{{ end }}assigner-{{ $index }}.{{ include "mandoline.domain" $ }}:7400
{{- end }}
{{- end }}

{{/* The domain of assigners. Callers in other namespaces need the longer one. */}}
{{- define "mandoline.domain" -}}
assigner{{ if .Values.access.namespaces }}.{{ .Release.Namespace }}{{ end }}
{{- end }}

{{/* The address that stands for all of a pod. `[::]` accepts IPv4 too, but a kernel without IPv6 refuses it. */}}
{{- define "mandoline.anyAddress" -}}
{{ has "IPv6" (.Values.ipFamilies | default list) | ternary "[::]" "0.0.0.0" }}
{{- end }}

{{/* The pod's own address, as it stands before a port. It is of the cluster's first family. */}}
{{- define "mandoline.podAddress" -}}
{{ eq (.Values.ipFamilies | default (list "IPv4") | first) "IPv6" | ternary "[$(POD_IP)]" "$(POD_IP)" }}
{{- end }}

{{- define "mandoline.labels" -}}
app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "mandoline.image" -}}
image: {{ .Values.image.repository }}{{ with .Values.image.digest }}@{{ . }}{{ else }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ end }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{/* What all pods have, and where those of one kind (the second in the list) may run. That kind may have its own service account. */}}
{{- define "mandoline.pod" -}}
{{- $values := (index . 0).Values -}}
{{ with (index . 1).podSecurityContext -}}
securityContext: {{- toYaml . | nindent 2 }}
{{- else -}}
securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
{{- end }}
{{- with (index . 1).serviceAccountName | default $values.serviceAccount.name }}
serviceAccountName: {{ . }}
{{- end }}
{{- with $values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $name, $value := pick (index . 1) "affinity" "nodeSelector" "tolerations" "topologySpreadConstraints" "priorityClassName" "initContainers" }}
{{- with $value }}
{{ $name }}: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{/*
A gate's grace, from its pod's limit in seconds. After the grace, the last release may take 10 s,
the end of the session 2.5 s, and the server's stop 10 s, so 25 s stay free. A limit below 30 s has
no room for that. The drain then gets a quarter, up to 5 s, because storing the keys matters more.
*/}}
{{- define "mandoline.gateGrace" -}}
{{ max (sub . 25) (min (div . 4) 5) 1 }}s
{{- end }}

{{/*
A proxy's grace, from its pod's limit in seconds. The preStop hook takes 5 s, and the last logs and
traces 3 s. 20 s stay free, but the proxy keeps as much of its default of 10 s as fits.
*/}}
{{- define "mandoline.proxyGrace" -}}
{{ max (sub . 20) (min (sub . 9) 10) 1 }}s
{{- end }}

{{/* What a caller shows to assigners, and what it checks them by. */}}
{{- define "mandoline.credentials" -}}
{{- if .Values.access.enabled }}
- {name: MANDOLINE_TOKEN_FILE, value: /access/token}
{{- end }}
{{- if .Values.tls.secret }}
- {name: MANDOLINE_TLS_CA, value: /access/ca.crt}
{{- end }}
{{- end }}

{{/* The files for that: the token of one caller (the second in the list), and the certificate of the authority. */}}
{{- define "mandoline.access" -}}
{{- $values := (index . 0).Values -}}
- name: access
  projected:
    defaultMode: 0440
    sources:
      {{- if $values.access.enabled }}
      - secret: {name: {{ index . 1 }}-token}
      {{- end }}
      {{- with $values.tls.secret }}
      - secret: {name: {{ . }}, items: [{key: ca.crt, path: ca.crt}]}
      {{- end }}
{{- end }}

{{/* Prometheus, in this namespace or in its own. */}}
{{- define "mandoline.prometheus" -}}
- podSelector:
    matchLabels: {mandoline: metrics}
- namespaceSelector:
    matchLabels: {kubernetes.io/metadata.name: {{ .Values.networkPolicy.prometheus.namespace }}}
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ .Values.networkPolicy.prometheus.name }}}
{{- end }}
