{{- include "mandoline.checkAccess" . }}
{{- $pod := include "mandoline.assignerPod" . }}
{{- $strategy := .Values.assigner.updateStrategy | default "RollingUpdate" }}
{{- $checksum := print $strategy $pod | sha256sum }}
{{- if eq $strategy "RollingUpdate" }}
{{- include "mandoline.keepMajority" (list . $checksum) }}
{{- end -}}
# The assigners: callers ask assigner-0.assigner:7400 and its sisters.
apiVersion: v1
kind: Service
metadata:
  name: assigner
  labels: {app: assigner, {{ include "mandoline.labels" . }}}
spec:
  clusterIP: None
  # Assigners look each other up by name before any of them is ready. Without this the names do not resolve, and none gets ready.
  publishNotReadyAddresses: true
  selector: {app: assigner}
  ports:
    - {name: clients, port: 7400}
    - {name: peers, port: 7401}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: assigner
  labels: {app: assigner, {{ include "mandoline.labels" . }}}
  # By this, `helm upgrade` knows whether it would replace the pods.
  annotations: {checksum/pods: '{{ $checksum }}'}
spec:
  serviceName: assigner
  replicas: {{ .Values.assigner.replicas }}
  # All at once: the first gets ready only when it and another one have elected a leader. Updates go one by one all the same.
  podManagementPolicy: Parallel
  {{- if eq $strategy "OnDelete" }}
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  {{- else }}
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  {{- end }}
  selector:
    matchLabels: {app: assigner}
  template:
    {{- $pod }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.assigner.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.assigner.storage.size }}}

{{- define "mandoline.assignerPod" }}
    metadata:
      {{- with .Values.assigner.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
      labels:
        app: assigner
        {{- with .Values.assigner.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      terminationGracePeriodSeconds: 30
      {{- include "mandoline.pod" (list . .Values.assigner) | nindent 6 }}
      containers:
        - name: assigner
          {{- include "mandoline.image" . | nindent 10 }}
          args: [assigner]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: MANDOLINE_LISTEN, value: '{{ include "mandoline.anyAddress" . }}:7400'}
            - {name: MANDOLINE_PEER_LISTEN, value: '{{ include "mandoline.anyAddress" . }}:7401'}
            - {name: MANDOLINE_ADVERTISE, value: $(POD_NAME).{{ include "mandoline.domain" . }}}
            {{- with .Values.assigner.join }}
            - {name: MANDOLINE_JOIN, value: '{{ . }}.{{ include "mandoline.domain" $ }}:7401'}
            {{- else }}
            - {name: MANDOLINE_PEERS, value: '{{ include "mandoline.assigners" . | replace ":7400" "" }}'}
            {{- end }}
            - {name: MANDOLINE_DATA_DIR, value: /data/assigner}
            {{- if .Values.access.enabled }}
            - {name: MANDOLINE_ACCESS_FILE, value: /access/access.yaml}
            - {name: MANDOLINE_TOKEN_FILE, value: /access/token}
            {{- end }}
            {{- if .Values.tls.secret }}
            - {name: MANDOLINE_TLS_CERT, value: /access/tls.crt}
            - {name: MANDOLINE_TLS_KEY, value: /access/tls.key}
            - {name: MANDOLINE_TLS_CA, value: /access/ca.crt}
            {{- end }}
            {{- if not (and .Values.access.enabled .Values.tls.secret) }}
            # The value `insecure` has allowed this. Without it, an assigner refuses to serve other machines in plain text or without tokens.
            - {name: MANDOLINE_INSECURE, value: 'true'}
            {{- end }}
            {{- with .Values.assigner.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: clients, containerPort: 7400}
            - {name: peers, containerPort: 7401}
          # Ready: there is a leader, and this one has its log. An update waits for that before it stops the next.
          readinessProbe:
            httpGet: {path: /readyz, port: clients{{ if .Values.tls.secret }}, scheme: HTTPS{{ end }}}
            periodSeconds: 2
            # The cluster's DNS may give the former pod's address for 30 s. Until then, the other nodes could not elect a leader with this one.
            initialDelaySeconds: 45
          livenessProbe:
            httpGet: {path: /livez, port: clients{{ if .Values.tls.secret }}, scheme: HTTPS{{ end }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {{- toYaml .Values.assigner.resources | nindent 12 }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: access, mountPath: /access}
            {{- with .Values.assigner.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: access
          projected:
            defaultMode: 0440
            sources:
              {{- if .Values.access.enabled }}
              - configMap: {name: access}
              - secret: {name: nodes-token}
              {{- end }}
              {{- with .Values.tls.secret }}
              - secret: {name: {{ . }}}
              {{- end }}
        {{- with .Values.assigner.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
