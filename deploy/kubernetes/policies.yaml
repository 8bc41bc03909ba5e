---
# Source: mandoline/templates/policies.yaml
# Only assigners, callers and Prometheus reach an assigner.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: assigner
  labels: {app: assigner, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  podSelector:
    matchLabels: {app: assigner}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: assigner}
      ports:
        - {port: 7400}
        - {port: 7401}
    - from:
        - podSelector:
            matchLabels: {mandoline: caller}
      ports:
        - {port: 7400}
    - from:
        - podSelector:
            matchLabels: {mandoline: metrics}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports:
        - {port: 7400}
---
# Source: mandoline/templates/policies.yaml
# The admin port is for probes, and for Prometheus.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: proxy
  labels: {app: proxy, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  podSelector:
    matchLabels: {app: proxy}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 8080}
    - from:
        - podSelector:
            matchLabels: {mandoline: metrics}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports:
        - {port: 7480}
---
# Source: mandoline/templates/policies.yaml
# The sample's port for requests checks no caller, so only the proxies and its own pods reach it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kv
  labels: {app: kv, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  podSelector:
    matchLabels: {app: kv}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: proxy}
        - podSelector:
            matchLabels: {app: kv}
---
# Source: mandoline/templates/policies.yaml
# Two of three assigners decide: a drained machine takes one at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: assigner
  labels: {app: assigner, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: assigner}
---
# Source: mandoline/templates/policies.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: proxy
  labels: {app: proxy, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: proxy}
---
# Source: mandoline/templates/policies.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kv
  labels: {app: kv, app.kubernetes.io/name: mandoline, app.kubernetes.io/instance: mandoline}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kv}
