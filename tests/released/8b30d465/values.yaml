# The default values of the chart of commit 8b30d465. Users have copies of this file.
image:
  repository: mandoline
  tag: ''
  digest: ''
  pullPolicy: ''
imagePullSecrets: []
serviceAccount:
  name: ''
ipFamilies: [IPv4]
access:
  enabled: true
  namespaces: []
tls:
  secret: ''
assigner:
  replicas: 3
  join: ''
  updateStrategy: RollingUpdate
  storage:
    size: 10Gi
    class: ''
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 1Gi}
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {app: assigner}
  nodeSelector: {}
  tolerations: []
  topologySpreadConstraints: []
  podAnnotations: {}
  podLabels: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
proxy:
  enabled: true
  replicas: 2
  config:
    routes:
      - {job: kv, key: path:1}
  terminationGracePeriodSeconds: 330
  service:
    type: ClusterIP
    port: 80
    annotations: {}
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 1Gi}
  affinity: {}
  nodeSelector: {}
  tolerations: []
  topologySpreadConstraints: []
  podAnnotations: {}
  podLabels: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
agents: []
gates: []
pickers: []
sample:
  enabled: true
podDisruptionBudget:
  enabled: true
networkPolicy:
  enabled: true
  prometheus:
    namespace: monitoring
    name: prometheus
serviceMonitor:
  enabled: false
  labels: {}
prometheusRule:
  enabled: false
  labels: {}
dashboards:
  enabled: false
  labels: {grafana_dashboard: '1'}
