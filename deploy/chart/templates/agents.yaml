{{- $jobs := list }}
{{- range .Values.agents }}
{{- if has .job $jobs }}
{{- fail (printf "agents: %s has two services. Give it one service that selects all its pods" .job) }}
{{- end }}
{{- $jobs = append $jobs .job }}
{{- $name := print .job "-agent" }}
---
# Registers the ready pods of the service `{{ .service }}` as tasks of the job `{{ .job }}`.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}, {{ include "mandoline.labels" $ }}}
spec:
  replicas: 1
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}, mandoline: caller}
    spec:
      {{- include "mandoline.pod" (list $ (dict "serviceAccountName" $name)) | nindent 6 }}
      containers:
        - name: agent
          {{- include "mandoline.image" $ | nindent 10 }}
          args:
            - agent
            - --job={{ .job }}
            - --endpoint-slices={{ $.Release.Namespace }}/{{ .service }}
            {{- with .port }}
            - {{ print "--port=" . | quote }}
            {{- end }}
            {{- with .health }}
            - {{ print "--health=" . | quote }}
            {{- end }}
            {{- with .args }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - {name: MANDOLINE_ASSIGNERS, value: '{{ include "mandoline.assigners" $ }}'}
            {{- include "mandoline.credentials" $ | trim | nindent 12 }}
          resources:
            # The agent also takes about 3 MB for each pod of the service.
            requests: {cpu: 100m, memory: 128Mi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: access, mountPath: /access}
      volumes:
        {{- include "mandoline.access" (list $ .job) | nindent 8 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}, {{ include "mandoline.labels" $ }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}, {{ include "mandoline.labels" $ }}}
rules:
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}, {{ include "mandoline.labels" $ }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ $.Release.Namespace }}}
{{- end -}}
