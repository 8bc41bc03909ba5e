{{- if .Values.proxy.enabled }}
{{- $limit := .Values.proxy.terminationGracePeriodSeconds | default 30 | int }}
{{- $config := deepCopy .Values.proxy.config }}
{{- $timeouts := $config.timeouts | default dict }}
{{- if not (hasKey $timeouts "grace") }}
{{- $_ := set $config "timeouts" (set $timeouts "grace" (include "mandoline.proxyGrace" $limit)) }}
{{- end }}
{{- range .Values.gates }}
{{- if has (include "mandoline.tlsMode" (list $ .)) (list "preferred" "mutual") }}
{{- $tls := dict "ca" "/access/ca.crt" "cert" "/access/tls.crt" "key" "/access/tls.key" "name" (print .job ".gate") }}
{{- $_ := merge $config (dict "jobs" (dict .job (dict "tls" $tls))) }}
{{- end }}
{{- end }}
# Proxies: clients ask http://proxy/kv/KEY, and each request goes to the task that owns its key.
apiVersion: v1
kind: ConfigMap
metadata:
  name: proxy
  labels: {app: proxy, {{ include "mandoline.labels" . }}}
data:
  # A change comes into force without a restart, about a minute after it was applied. docs/proxy.md has all of it.
  proxy.yaml: |
    {{- if not .Values.proxy.config.listeners }}
    listen: {{ print (include "mandoline.anyAddress" .) ":8080" | toYaml }}
    {{- end }}
    admin: {{ print (include "mandoline.anyAddress" .) ":7480" | toYaml }}
    assigners: [{{ include "mandoline.assigners" . | replace "," ", " }}]
    {{- toYaml $config | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: proxy
  labels: {app: proxy, {{ include "mandoline.labels" . }}}
  {{- with .Values.proxy.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.proxy.service.type }}
  {{- if gt (len (.Values.ipFamilies | default list)) 1 }}
  ipFamilyPolicy: PreferDualStack
  {{- end }}
  selector: {app: proxy}
  ports:
    - {name: http, port: {{ .Values.proxy.service.port }}, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: proxy
  labels: {app: proxy, {{ include "mandoline.labels" . }}}
spec:
  replicas: {{ .Values.proxy.replicas }}
  selector:
    matchLabels: {app: proxy}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      {{- with .Values.proxy.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
      labels:
        app: proxy
        mandoline: caller
        {{- with .Values.proxy.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ $limit }}
      {{- include "mandoline.pod" (list . .Values.proxy) | nindent 6 }}
      containers:
        - name: proxy
          {{- include "mandoline.image" . | nindent 10 }}
          args: [proxy, --config, /etc/mandoline/proxy.yaml]
          env:
            {{- include "mandoline.credentials" . | trim | nindent 12 }}
            {{- if not .Values.proxy.config.cache_dir }}
            # With the last assignments on disk, the container can restart while the assigners are down.
            - {name: MANDOLINE_CACHE_DIR, value: /last-assignments}
            {{- end }}
            {{- with .Values.proxy.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: http, containerPort: 8080}
            - {name: admin, containerPort: 7480}
          # Ready: it knows who serves what.
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
          lifecycle:
            # Others go on sending here until they have heard that the pod leaves.
            preStop:
              sleep: {seconds: 5}
          resources: {{- toYaml .Values.proxy.resources | nindent 12 }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          # The folder and not the file alone: a file that is mounted by itself never changes.
          volumeMounts:
            - {name: config, mountPath: /etc/mandoline}
            - {name: access, mountPath: /access}
            - {name: last-assignments, mountPath: /last-assignments}
            {{- with .Values.proxy.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "mandoline.access" (list . "proxies") | nindent 8 }}
              {{- if .Values.tls.secret }}
              - secret:
                  name: {{ .Values.proxy.tlsSecret | default "proxy-tls" }}
                  optional: true
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
              {{- end }}
        - name: config
          configMap: {name: proxy}
        - {name: last-assignments, emptyDir: {}}
        {{- with .Values.proxy.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end -}}
