---
# Source: mandoline/templates/proxy.yaml
# Proxies: clients ask http://proxy/kv/KEY, and each request goes to the task that owns its key.
apiVersion: v1
kind: ConfigMap
metadata:
  name: proxy
  labels: {app: proxy, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
data:
  # A change comes into force without a restart, about a minute after it was applied. docs/proxy.md has all of it.
  proxy.yaml: |
    listen: 0.0.0.0:8080
    admin: 0.0.0.0:7480
    assigners: [assigner-0.assigner:7400, assigner-1.assigner:7400, assigner-2.assigner:7400]
    routes:
    - job: kv
      key: path:1
    timeouts:
      grace: 310s
---
# Source: mandoline/templates/proxy.yaml
apiVersion: v1
kind: Service
metadata:
  name: proxy
  labels: {app: proxy, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  type: ClusterIP
  selector: {app: proxy}
  ports:
    - {name: http, port: 80, targetPort: http}
---
# Source: mandoline/templates/proxy.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: proxy
  labels: {app: proxy, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  replicas: 2
  selector:
    matchLabels: {app: proxy}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels:
        app: proxy
        mandoline: caller
    spec:
      terminationGracePeriodSeconds: 330
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: proxy
          image: mandoline:0.2.0
          args: [proxy, --config, /etc/mandoline/proxy.yaml]
          env:
            - {name: MANDOLINE_TOKEN_FILE, value: /access/token}
            - {name: MANDOLINE_TLS_CA, value: /access/ca.crt}
            # With the last assignments on disk, the container can restart while the assigners are down.
            - {name: MANDOLINE_CACHE_DIR, value: /last-assignments}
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
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 500m
              memory: 256Mi
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          # The folder and not the file alone: a file that is mounted by itself never changes.
          volumeMounts:
            - {name: config, mountPath: /etc/mandoline}
            - {name: access, mountPath: /access}
            - {name: last-assignments, mountPath: /last-assignments}
      volumes:
        - name: access
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: proxies-token}
              - secret: {name: mandoline, items: [{key: ca.crt, path: ca.crt}]}
              - secret:
                  name: proxy-tls
                  optional: true
                  items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
        - name: config
          configMap: {name: proxy}
        - {name: last-assignments, emptyDir: {}}
