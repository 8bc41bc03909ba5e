---
# Source: mandoline/templates/assigners.yaml
# The assigners: callers ask assigner-0.assigner:7400 and its sisters.
apiVersion: v1
kind: Service
metadata:
  name: assigner
  labels: {app: assigner, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  clusterIP: None
  # Assigners look each other up by name before any of them is ready. Without this the names do not resolve, and none gets ready.
  publishNotReadyAddresses: true
  selector: {app: assigner}
  ports:
    - {name: clients, port: 7400}
    - {name: peers, port: 7401}
---
# Source: mandoline/templates/assigners.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: assigner
  labels: {app: assigner, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
  # By this, `helm upgrade` knows whether it would replace the pods.
  annotations: {checksum/pods: '64b48149edeacb56acab43d4d363a473c767dc3efa5e745930a15403c19a9f3e'}
spec:
  serviceName: assigner
  replicas: 3
  # All at once: the first gets ready only when it and another one have elected a leader. Updates go one by one all the same.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  selector:
    matchLabels: {app: assigner}
  template:
    metadata:
      labels:
        app: assigner
    spec:
      terminationGracePeriodSeconds: 30
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app: assigner
              topologyKey: kubernetes.io/hostname
            weight: 100
      containers:
        - name: assigner
          image: mandoline:0.2.0
          args: [assigner]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: MANDOLINE_LISTEN, value: '0.0.0.0:7400'}
            - {name: MANDOLINE_PEER_LISTEN, value: '0.0.0.0:7401'}
            - {name: MANDOLINE_ADVERTISE, value: $(POD_NAME).assigner}
            - {name: MANDOLINE_PEERS, value: 'assigner-0.assigner,assigner-1.assigner,assigner-2.assigner'}
            - {name: MANDOLINE_DATA_DIR, value: /data/assigner}
            - {name: MANDOLINE_ACCESS_FILE, value: /access/access.yaml}
            - {name: MANDOLINE_TOKEN_FILE, value: /access/token}
            - {name: MANDOLINE_TLS_CERT, value: /access/tls.crt}
            - {name: MANDOLINE_TLS_KEY, value: /access/tls.key}
            - {name: MANDOLINE_TLS_CA, value: /access/ca.crt}
          ports:
            - {name: clients, containerPort: 7400}
            - {name: peers, containerPort: 7401}
          # Ready: there is a leader, and this one has its log. An update waits for that before it stops the next.
          readinessProbe:
            httpGet: {path: /readyz, port: clients, scheme: HTTPS}
            periodSeconds: 2
            # The cluster's DNS may give the former pod's address for 30 s. Until then, the other nodes could not elect a leader with this one.
            initialDelaySeconds: 45
          livenessProbe:
            httpGet: {path: /livez, port: clients, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 250m
              memory: 256Mi
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: access, mountPath: /access}
      volumes:
        - name: access
          projected:
            defaultMode: 0440
            sources:
              - configMap: {name: access}
              - secret: {name: nodes-token}
              - secret: {name: mandoline}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
