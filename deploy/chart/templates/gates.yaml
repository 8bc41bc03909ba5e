{{- range .Values.gates }}
{{- include "mandoline.checkTlsMode" (list $ .) }}
{{- $tlsMode := include "mandoline.tlsMode" (list $ .) }}
{{- $limit := .terminationGracePeriodSeconds | default 355 | int }}
{{- $variables := list }}
{{- range .extraEnv }}
{{- $variables = append $variables .name }}
{{- end }}
{{- $admin := eq (.port | default 0 | int) 7490 | ternary 7491 7490 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .job }}
  labels: {app: {{ .job }}, {{ include "mandoline.labels" $ }}}
spec:
  clusterIP: None
  selector: {app: {{ .job }}}
  ports:
    - {name: gate, port: 9000}
---
# The servers of the job `{{ .job }}`. In each container the agent starts the server, and is its gate.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .job }}
  labels: {app: {{ .job }}, {{ include "mandoline.labels" $ }}}
  # By this, `helm upgrade` knows whether it would skip a step.
  annotations: {mandoline/tls-mode: {{ $tlsMode }}}
spec:
  serviceName: {{ .job }}
  replicas: {{ hasKey . "replicas" | ternary .replicas 3 }}
  podManagementPolicy: Parallel
  # Some versions of Kubernetes ignore this in a parallel StatefulSet, so the readiness probe waits too.
  minReadySeconds: 15
  selector:
    matchLabels: {app: {{ .job }}}
  template:
    metadata:
      {{- with .podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
      labels:
        app: {{ .job }}
        mandoline: caller
        {{- with .podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ $limit }}
      {{- include "mandoline.pod" (list $ .) | nindent 6 }}
      containers:
        - name: server
          image: {{ .image | quote }}
          command: [/mandoline, agent]
          args:
            - --job={{ .job }}
            - --gate={{ include "mandoline.anyAddress" $ }}:9000
            - --advertise={{ include "mandoline.podAddress" $ }}:9000
            - {{ print "--key=" .key | quote }}
            {{- with .hook }}
            - {{ print "--hook=" . | quote }}
            {{- end }}
            {{- with .port }}
            - --for=http://127.0.0.1:{{ . }}
            {{- end }}
            {{- with .health }}
            - {{ print "--health=" . | quote }}
            {{- end }}
            {{- with .args }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            - --
            {{- toYaml .command | nindent 12 }}
          env:
            - name: MANDOLINE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: MANDOLINE_ASSIGNERS, value: '{{ include "mandoline.assigners" $ }}'}
            {{- include "mandoline.credentials" $ | trim | nindent 12 }}
            {{- if or .insecure (ne $tlsMode "mutual") }}
            - {name: MANDOLINE_INSECURE, value: 'true'}
            {{- end }}
            {{- if ne $tlsMode "none" }}
            - {name: MANDOLINE_GATE_TLS, value: {{ eq $tlsMode "mutual" | ternary "mutual" "optional" }}}
            - {name: MANDOLINE_GATE_TLS_NAME, value: {{ .job }}.gate}
            - {name: MANDOLINE_TLS_CERT, value: /access/tls.crt}
            - {name: MANDOLINE_TLS_KEY, value: /access/tls.key}
            {{- end }}
            {{- if .storeSecret }}
            {{- $_ := required (printf "the storeSecret of the gate %s needs a hook" .job) .hook }}
            - {name: MANDOLINE_GATE_STORE, value: 'true'}
            - name: MANDOLINE_STORE
              valueFrom: {secretKeyRef: {name: {{ .storeSecret.name | quote }}, key: {{ .storeSecret.key | default "url" | quote }}}}
            {{- end }}
            {{- if not (has "MANDOLINE_GRACE" $variables) }}
            # The drain's part of terminationGracePeriodSeconds. `--grace` in `args` overrides it.
            - {name: MANDOLINE_GRACE, value: {{ include "mandoline.gateGrace" $limit }}}
            {{- end }}
            - {name: MANDOLINE_AGENT_ADMIN, value: '{{ include "mandoline.anyAddress" $ }}:{{ $admin }}'}
            {{- with .extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: gate, containerPort: 9000}
            - {name: admin, containerPort: {{ $admin }}}
          # After this call the agent drains on the next signal, whatever STOPSIGNAL the image has.
          lifecycle:
            preStop:
              httpGet: {path: /prestop, port: admin}
          {{- $settings := include "mandoline.gateProbes" $ | fromYaml }}
          {{- $settings = set $settings "securityContext" (dict "allowPrivilegeEscalation" false "capabilities" (dict "drop" (list "ALL"))) }}
          {{- range $name, $value := pick . "startupProbe" "readinessProbe" "livenessProbe" "securityContext" "resources" "envFrom" "imagePullPolicy" }}
          {{- $settings = set $settings $name $value }}
          {{- end }}
          {{- toYaml $settings | nindent 10 }}
          volumeMounts:
            - {name: access, mountPath: /access}
            {{- with .extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "mandoline.access" (list $ .job) | nindent 8 }}
              {{- if ne $tlsMode "none" }}
              - secret: {name: {{ .tlsSecret | default (print .job "-tls") }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
              {{- end }}
        {{- with .extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- with .volumeClaimTemplates }}
  volumeClaimTemplates: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- if dig "networkPolicy" "enabled" true . }}
---
# Only the proxies reach a gate, and nobody reaches its server.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .job }}-gate
  labels: {app: {{ .job }}, {{ include "mandoline.labels" $ }}}
spec:
  podSelector:
    matchLabels: {app: {{ .job }}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: proxy}
        # With --carry, gates pull the memory of keys from each other. A variable or a service file can
        # turn that on too, so the chart cannot tell.
        - podSelector:
            matchLabels: {app: {{ .job }}}
        {{- with dig "networkPolicy" "from" list . }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - {port: 9000}
    - from: {{- include "mandoline.prometheus" $ | nindent 8 }}
      ports:
        - {port: {{ $admin }}}
{{- end }}
{{- if $.Values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .job }}
  labels: {app: {{ .job }}, {{ include "mandoline.labels" $ }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ .job }}}
{{- end }}
{{- end -}}
