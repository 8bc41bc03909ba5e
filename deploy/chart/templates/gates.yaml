{{- range .Values.gates }}
{{- $limit := .terminationGracePeriodSeconds | default 355 | int }}
{{- $variables := list }}
{{- range .extraEnv }}
{{- $variables = append $variables .name }}
{{- end }}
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
spec:
  serviceName: {{ .job }}
  replicas: {{ hasKey . "replicas" | ternary .replicas 3 }}
  podManagementPolicy: Parallel
  # The gate's port opens before its server is up. An update waits this long before the next pod.
  minReadySeconds: 15
  selector:
    matchLabels: {app: {{ .job }}}
  template:
    metadata:
      labels: {app: {{ .job }}, mandoline: caller}
    spec:
      terminationGracePeriodSeconds: {{ $limit }}
      {{- include "mandoline.pod" (list $ dict) | nindent 6 }}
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
            {{- if not (has "MANDOLINE_GRACE" $variables) }}
            # The drain's part of terminationGracePeriodSeconds. `--grace` in `args` overrides it.
            - {name: MANDOLINE_GRACE, value: {{ include "mandoline.gateGrace" $limit }}}
            {{- end }}
            {{- with .extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: gate, containerPort: 9000}
          readinessProbe:
            tcpSocket: {port: gate}
            periodSeconds: 2
          {{- with .resources }}
          resources: {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: access, mountPath: /access}
      volumes:
        {{- include "mandoline.access" (list $ .job) | nindent 8 }}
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
