{{- if .Values.sample.enabled }}
# Job `kv`, and the tasks that serve it: the sample service here. Put your own image in its place.
apiVersion: v1
kind: ConfigMap
metadata:
  name: jobs
  labels: {app: kv, {{ include "mandoline.labels" . }}}
data:
  kv.yaml: |
    name: kv
---
apiVersion: v1
kind: Service
metadata:
  name: kv
  labels: {app: kv, {{ include "mandoline.labels" . }}}
spec:
  clusterIP: None
  selector: {app: kv}
  ports:
    - {name: http, port: 9000}
---
# A StatefulSet, since its pods keep their names: a task that is back under its name is known.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kv
  labels: {app: kv, {{ include "mandoline.labels" . }}}
spec:
  serviceName: kv
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: kv}
  template:
    metadata:
      labels: {app: kv, mandoline: caller}
    spec:
      # The hook below has 60 s of it, and the task's own drain 25 s.
      terminationGracePeriodSeconds: 100
      {{- include "mandoline.pod" (list . dict) | nindent 6 }}
      containers:
        - name: kv
          {{- include "mandoline.image" . | nindent 10 }}
          args: [demo, task]
          env:
            - name: MANDOLINE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: MANDOLINE_JOB, value: kv}
            - {name: MANDOLINE_LISTEN, value: '{{ include "mandoline.anyAddress" . }}:9000'}
            - {name: MANDOLINE_ADVERTISE, value: '{{ include "mandoline.podAddress" . }}:9000'}
            - {name: MANDOLINE_ASSIGNERS, value: '{{ include "mandoline.assigners" . }}'}
            {{- include "mandoline.credentials" . | trim | nindent 12 }}
          ports:
            - {name: http, containerPort: 9000}
          readinessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
          lifecycle:
            # Ends when the task has no slices, and after 60 s in any case. SIGTERM comes after it. The task is $MANDOLINE_NAME.
            preStop:
              exec:
                command: [/mandoline, task, drain, --job=kv, --wait, --within=60s]
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 1Gi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: access, mountPath: /access}
      volumes:
        {{- include "mandoline.access" (list . "kv") | nindent 8 }}
---
# Makes the job, or changes it, once an assigner answers.
apiVersion: batch/v1
kind: Job
metadata:
  name: apply-kv
  {{- if .Release.IsUpgrade }}
  # A Job cannot change, so Helm replaces it.
  annotations: {helm.sh/hook: post-upgrade}
  {{- end }}
  labels: {app: kv, {{ include "mandoline.labels" . }}}
spec:
  backoffLimit: 20
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      labels: {mandoline: caller}
    spec:
      restartPolicy: OnFailure
      {{- include "mandoline.pod" (list . dict) | nindent 6 }}
      containers:
        - name: apply
          {{- include "mandoline.image" . | nindent 10 }}
          args: [job, apply, /jobs/kv.yaml]
          env:
            - {name: MANDOLINE_ASSIGNERS, value: '{{ include "mandoline.assigners" . }}'}
            {{- include "mandoline.credentials" . | trim | nindent 12 }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: jobs, mountPath: /jobs}
            - {name: access, mountPath: /access}
      volumes:
        {{- include "mandoline.access" (list . "operators") | nindent 8 }}
        - name: jobs
          configMap: {name: jobs}
{{- end -}}
