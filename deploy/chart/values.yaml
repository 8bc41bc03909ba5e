# Every value of the chart. docs/kubernetes.md says how to install it.
# For a first try with one assigner, no tokens and no TLS: --set assigner.replicas=1,insecure=true,access.enabled=false,tls.secret=

image:
  # Without a tag.
  repository: mandoline
  # Empty: the version of the chart.
  tag: ''
  # Such as sha256:9f86d0..: counts instead of the tag.
  digest: ''
  # Always, IfNotPresent or Never. Empty: the default of Kubernetes.
  pullPolicy: ''
# For a private registry: [{name: SECRET}]
imagePullSecrets: []
serviceAccount:
  # For all pods but those of `agents`. It needs no rights. Empty: the namespace's default.
  name: ''
# The families of the pods' addresses, in the cluster's order: [IPv4], [IPv6], [IPv4, IPv6] or [IPv6, IPv4].
ipFamilies: [IPv4]

# Allows `access.enabled: false`, an empty `tls.secret`, and gates that admit anyone. Only for a network that nobody else can reach.
insecure: false
access:
  # Each caller needs a token, and has only its own rights. Off: everyone who reaches the assigners has all rights.
  enabled: true
  # Other namespaces with tasks and proxies. Their pods need the label `mandoline: caller`.
  namespaces: []
tls:
  # A secret with `tls.crt`, `tls.key` and `ca.crt`, for the names assigner-0.assigner to assigner-4.assigner. With `access.namespaces` it needs
  # *.assigner.NAMESPACE. docs/kubernetes.md has the commands. Empty: all calls are plain text.
  secret: mandoline

assigner:
  # 1, 3 or 5. For more assigners in a running cluster, set `join`, too.
  replicas: 3
  # An assigner that runs, such as assigner-0. Assigners with an empty disk then join its cluster, and do not found one.
  join: ''
  # RollingUpdate replaces one assigner after another. OnDelete replaces only the pods that you delete: for repairs while one is down.
  updateStrategy: RollingUpdate
  # Cannot change later, except by the steps in docs/kubernetes.md.
  storage:
    size: 10Gi
    # Empty: the default class of the cluster.
    class: ''
  # Processor and memory of each pod.
  resources:
    requests: {cpu: 250m, memory: 256Mi}
    limits: {memory: 1Gi}
  # Where the pods may run. By default, each is on a machine of its own if there are enough.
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
  # What the pods have beside the settings of the chart.
  podAnnotations: {}
  podLabels: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

proxy:
  enabled: true
  replicas: 2
  # A secret with `tls.crt` and `tls.key`, by which the proxies prove themselves to gates. It need not exist while there are none.
  tlsSecret: proxy-tls
  # The file of the proxies: routes, and all else that docs/proxy.md has. A change needs no restart.
  config:
    routes:
      - {job: kv, key: path:1}
  # How long a proxy may take to stop before Kubernetes kills it. The chart sets `timeouts.grace`
  # 20 s below it, so answers of five minutes finish. If `config` has its own, keep that distance.
  terminationGracePeriodSeconds: 330
  service:
    # ClusterIP, NodePort or LoadBalancer.
    type: ClusterIP
    # It leads to port 8080 of the proxies. For TLS there, add `listeners` to the file.
    port: 80
    annotations: {}
  # Processor and memory of each pod.
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 1Gi}
  # Where the pods may run.
  affinity: {}
  nodeSelector: {}
  tolerations: []
  topologySpreadConstraints: []
  # What the pods have beside the settings of the chart.
  podAnnotations: {}
  podLabels: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []

# For each service, an agent registers its ready pods as tasks of a job. `port`, `health` and `args` (further options of
# `mandoline agent`) are optional:
# [{job: kv, service: my-server, port: http, health: /livez, args: [--within=5s]}]
agents: []

# Servers behind a gate, each kind with a job of its own. The image must have the program at /mandoline:
# [{job: rooms, image: registry.example/rooms:1, command: [node, server.mjs], key: 'path:0', hook: /_unload}]
# All other fields are optional:
#   hook, health   as the options of `mandoline agent`; `args` has further ones, but not `--admin`: probes and metrics use port 7490
#   replicas       3
#   port           of the server on loopback. Without it, the server gets HOST and PORT, or `{port}` in its command
#   tlsSecret      JOB-tls: a secret with `tls.crt` and `tls.key` for the name JOB.gate, from the CA of `tls.secret`
#   tlsMode        `mutual` admits only callers with a certificate. A running job gets there from `none` through `optional` (the gates
#                  accept TLS) and `preferred` (the proxies use it). All three need `insecure`. Without `tls.secret`, the default is `none`
#   insecure       true allows those modes, and a server that listens on all addresses
#   storeSecret    {name: rooms-store, key: url} turns on `--store`, with the PostgreSQL URL in that secret. `key` is optional. It needs `hook`
#   networkPolicy  admits only the proxies and the job's own pods. `from` lists further peers, as in a NetworkPolicy. {enabled: false} removes it
#   terminationGracePeriodSeconds  355; the chart sets the agent's grace 25 s below it
# As in a pod: `affinity`, `nodeSelector`, `tolerations`, `topologySpreadConstraints`, `serviceAccountName`, `priorityClassName`, `initContainers`,
# `podAnnotations`, `podLabels`, `extraVolumes`, `volumeClaimTemplates`. As in its container: `resources`, `extraEnv`, `envFrom`, `extraVolumeMounts`,
# `imagePullPolicy`. These replace the chart's own: `podSecurityContext`, `securityContext`, `startupProbe`, `readinessProbe`, `livenessProbe`.
gates: []

# Endpoint pickers for a gateway, one entry for each job. They use the secret `proxies-token`. docs/llm.md#the-endpoint-picker has an example.
#   job        the job of the model servers
#   gateway    the pods that may call: {namespace: gateways, podLabels: {..}}. Without `namespace`: the chart's
#   pool       optional: the model servers, for an InferencePool with the job's name: {podLabels: {app: vllm}, port: 8000}
#   tlsSecret  optional: a secret with `tls.crt` and `tls.key` for the pickers' port. Without it, the chart makes a self-signed certificate
# `replicas` (2), `args` (further options of `mandoline picker`), `terminationGracePeriodSeconds` (620), `resources`, `affinity`, `nodeSelector`,
# `tolerations` and `topologySpreadConstraints` are optional, too.
pickers: []

sample:
  # Job `kv`, and three tasks that serve it.
  enabled: true

podDisruptionBudget:
  # A drain of machines stops one pod of each kind at a time.
  enabled: true

networkPolicy:
  # Only callers reach assigners, only proxies reach the sample, and only Prometheus reads metrics.
  enabled: true
  prometheus:
    # The namespace of Prometheus, and the label `app.kubernetes.io/name` of its pods.
    namespace: monitoring
    name: prometheus

serviceMonitor:
  # Needs the Prometheus operator.
  enabled: false
  # Labels that your Prometheus looks for, such as {release: prometheus}.
  labels: {}
prometheusRule:
  # The alerts, also for the Prometheus operator.
  enabled: false
  labels: {}
dashboards:
  # In a config map that Grafana's sidecar finds by its label.
  enabled: false
  labels: {grafana_dashboard: '1'}
