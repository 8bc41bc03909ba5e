# Every value.
global: {region: eu}
enabled: true
image: {repository: registry.example/mandoline, digest: 'sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08', pullPolicy: Always}
imagePullSecrets: [{name: registry}]
serviceAccount: {name: mandoline}
ipFamilies: [IPv6, IPv4]
insecure: false
tls: {secret: mandoline}
assigner:
  updateStrategy: OnDelete
  podAnnotations: {example.com/owner: platform}
  topologySpreadConstraints: &zones
    - {maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: assigner}}}
  extraEnv: &log [{name: MANDOLINE_LOG, value: debug}]
  extraVolumes: &volume [{name: more, emptyDir: {}}]
  extraVolumeMounts: &mount [{name: more, mountPath: /more}]
proxy:
  tlsSecret: edge
  podAnnotations: {example.com/owner: platform}
  topologySpreadConstraints: *zones
  affinity: {nodeAffinity: {requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: gpu, operator: DoesNotExist}]}]}}}
  extraEnv: *log
  extraVolumes: *volume
  extraVolumeMounts: *mount
  config: {listeners: [{address: '0.0.0.0:8080', tls: {certificates: [{chain: /more/tls.crt, key: /more/tls.key}]}}]}
  service: {type: LoadBalancer, port: 443, annotations: {example.com/internal: 'true'}}
agents: [{job: kv, service: my-server, port: http, health: /livez, args: [--within=5s]}]
gates:
  - {job: rooms, image: 'registry.example/rooms:1', command: [node, server.mjs], key: 'path:0'}
  - job: carts
    image: registry.example/carts:1
    command: [uvicorn, 'carts:app', --port, '8000']
    key: header:x-cart
    hook: /_unload
    tlsSecret: carts-tls
    tlsMode: preferred
    insecure: true
    storeSecret: {name: carts-db, key: uri}
    replicas: 5
    port: 8000
    health: /livez
    args: [--grace=2m]
    terminationGracePeriodSeconds: 150
    extraEnv: [{name: PGHOST, value: postgres}]
    resources: {requests: {cpu: 500m}}
    networkPolicy: {enabled: true, from: [{podSelector: {matchLabels: {app: shop}}}]}
    envFrom: [{secretRef: {name: carts}}]
    extraVolumes: *volume
    extraVolumeMounts: [{name: data, mountPath: /data}]
    volumeClaimTemplates: [{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}]
    initContainers: [{name: migrate, image: 'registry.example/carts:1', command: [migrate]}]
    imagePullPolicy: Always
    serviceAccountName: carts
    priorityClassName: high
    nodeSelector: {disk: ssd}
    tolerations: [{key: dedicated, operator: Exists}]
    podAnnotations: {example.com/team: shop}
    podLabels: {team: shop}
    podSecurityContext: {runAsUser: 1000}
    securityContext: {readOnlyRootFilesystem: true}
    readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 5}
  - {job: chats, image: 'registry.example/chats:1', command: [chats], key: host, hook: 'http://127.0.0.1:9100/unload'}
pickers:
  - {job: chat, gateway: {podLabels: {app: envoy}}}
  - job: code
    gateway: {namespace: gateways, podLabels: {gateway.networking.k8s.io/gateway-name: inference}}
    pool: {podLabels: {app: vllm}, port: 8000}
    tlsSecret: picker
    replicas: 3
    args: [--fallbacks=2, --grace=1m]
    terminationGracePeriodSeconds: 80
    resources: {requests: {cpu: 1}}
    affinity: {podAntiAffinity: {}}
    nodeSelector: {pool: mandoline}
    tolerations: [{key: pool, operator: Exists}]
    topologySpreadConstraints: *zones
networkPolicy: {prometheus: {namespace: observability, name: agent}}
serviceMonitor: {enabled: true, labels: &release {release: prometheus}}
prometheusRule: {enabled: true, labels: *release}
dashboards: {enabled: true}
