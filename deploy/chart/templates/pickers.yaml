{{- $jobs := list }}
{{- range .Values.pickers }}
{{- if has .job $jobs }}
{{- fail (printf "pickers: %s has two entries. Give it one, and raise its replicas" .job) }}
{{- end }}
{{- $jobs = append $jobs .job }}
{{- $name := print .job "-picker" }}
{{- $labels := printf "{app: %s, %s}" $name (include "mandoline.labels" $) }}
---
# Gateways ask {{ $name }}:9002 which server of the job `{{ .job }}` gets a request.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  selector: {app: {{ $name }}}
  ports:
    - {name: grpc, port: 9002, appProtocol: http2}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  replicas: {{ hasKey . "replicas" | ternary .replicas 2 }}
  selector:
    matchLabels: {app: {{ $name }}}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels: {app: {{ $name }}, mandoline: caller}
    spec:
      # By default --linger has 5 s of it, and --grace 10 min.
      terminationGracePeriodSeconds: {{ .terminationGracePeriodSeconds | default 620 | int }}
      {{- include "mandoline.pod" (list $ .) | nindent 6 }}
      containers:
        - name: picker
          {{- include "mandoline.image" $ | nindent 10 }}
          args:
            - picker
            - --job={{ .job }}
            - --listen={{ include "mandoline.anyAddress" $ }}:9002
            # An InferencePool has no place for a token. The network policy keeps other callers out.
            - --any-gateway
            - --gateway-tls-cert=/gateway/tls.crt
            - --gateway-tls-key=/gateway/tls.key
            {{- with .args }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - {name: MANDOLINE_ASSIGNERS, value: '{{ include "mandoline.assigners" $ }}'}
            {{- include "mandoline.credentials" $ | trim | nindent 12 }}
          ports:
            - {name: grpc, containerPort: 9002}
          # Ready: it knows the job's assignment.
          readinessProbe:
            httpGet: {path: /readyz, port: grpc, scheme: HTTPS}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: grpc, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
          {{- with .resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- else }}
          # The bodies that it holds take up to 256 MiB (--body-memory).
          resources:
            requests: {cpu: 500m, memory: 384Mi}
            limits: {memory: 1Gi}
          {{- end }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: access, mountPath: /access}
            - {name: gateway, mountPath: /gateway}
      volumes:
        {{- include "mandoline.access" (list $ "proxies") | nindent 8 }}
        - name: gateway
          secret: {secretName: {{ .tlsSecret | default $name }}, defaultMode: 0440}
{{- if not .tlsSecret }}
---
# Gateways call a picker by TLS, and do not verify its certificate. So a self-signed one will do. An update keeps it.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
type: kubernetes.io/tls
data:
  {{- with (lookup "v1" "Secret" $.Release.Namespace $name).data }}
  {{- toYaml . | nindent 2 }}
  {{- else }}
  {{- $host := printf "%s.%s.svc" $name $.Release.Namespace }}
  {{- $made := genSelfSignedCert $name nil (list $name $host) 3650 }}
  tls.crt: {{ b64enc $made.Cert }}
  tls.key: {{ b64enc $made.Key }}
  {{- end }}
{{- end }}
{{- if .pool }}
---
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata:
  name: {{ .job }}
  labels: {{ $labels }}
spec:
  selector:
    matchLabels: {{- toYaml .pool.podLabels | nindent 6 }}
  targetPorts: [{number: {{ .pool.port }}}]
  endpointPickerRef: {name: {{ $name }}, port: {number: 9002}}
{{- end }}
{{- if $.Values.networkPolicy.enabled }}
---
# Only the gateway and Prometheus reach a picker. One port serves both.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  podSelector:
    matchLabels: {app: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ .gateway.namespace | default $.Release.Namespace | quote }}}
          podSelector:
            matchLabels: {{- toYaml .gateway.podLabels | nindent 14 }}
        {{- include "mandoline.prometheus" $ | nindent 8 }}
      ports:
        - {port: 9002}
{{- end }}
{{- if $.Values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ $name }}}
{{- end }}
{{- if $.Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- with $.Values.serviceMonitor.labels }}
  labels: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    matchLabels: {app: {{ $name }}}
  endpoints:
    # The certificate may be self-signed, and Prometheus sends no secret.
    - {port: grpc, scheme: https, tlsConfig: {insecureSkipVerify: true}}
{{- end }}
{{- end -}}
