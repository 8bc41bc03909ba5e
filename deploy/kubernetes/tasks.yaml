---
# Source: mandoline/templates/tasks.yaml
# Job `kv`, and the tasks that serve it: the sample service here. Put your own image in its place.
apiVersion: v1
kind: ConfigMap
metadata:
  name: jobs
  labels: {app: kv, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
data:
  kv.yaml: |
    name: kv
---
# Source: mandoline/templates/tasks.yaml
apiVersion: v1
kind: Service
metadata:
  name: kv
  labels: {app: kv, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  clusterIP: None
  selector: {app: kv}
  ports:
    - {name: http, port: 9000}
---
# Source: mandoline/templates/tasks.yaml
# A StatefulSet, since its pods keep their names: a task that is back under its name is known.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kv
  labels: {app: kv, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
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
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: kv
          image: mandoline:0.2.0
          args: [demo, task]
          env:
            - name: MANDOLINE_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: MANDOLINE_JOB, value: kv}
            - {name: MANDOLINE_LISTEN, value: '0.0.0.0:9000'}
            - {name: MANDOLINE_ADVERTISE, value: '$(POD_IP):9000'}
            - {name: MANDOLINE_ASSIGNERS, value: 'assigner-0.assigner:7400,assigner-1.assigner:7400,assigner-2.assigner:7400'}
            - {name: MANDOLINE_TOKEN_FILE, value: /access/token}
            - {name: MANDOLINE_TLS_CA, value: /access/ca.crt}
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
        - name: access
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: kv-token}
              - secret: {name: mandoline, items: [{key: ca.crt, path: ca.crt}]}
---
# Source: mandoline/templates/tasks.yaml
# Makes the job, or changes it, once an assigner answers.
apiVersion: batch/v1
kind: Job
metadata:
  name: apply-kv
  labels: {app: kv, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  backoffLimit: 20
  ttlSecondsAfterFinished: 600
  template:
    metadata:
      labels: {mandoline: caller}
    spec:
      restartPolicy: OnFailure
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: apply
          image: mandoline:0.2.0
          args: [job, apply, /jobs/kv.yaml]
          env:
            - {name: MANDOLINE_ASSIGNERS, value: 'assigner-0.assigner:7400,assigner-1.assigner:7400,assigner-2.assigner:7400'}
            - {name: MANDOLINE_TOKEN_FILE, value: /access/token}
            - {name: MANDOLINE_TLS_CA, value: /access/ca.crt}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: jobs, mountPath: /jobs}
            - {name: access, mountPath: /access}
      volumes:
        - name: access
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: operators-token}
              - secret: {name: mandoline, items: [{key: ca.crt, path: ca.crt}]}
        - name: jobs
          configMap: {name: jobs}
