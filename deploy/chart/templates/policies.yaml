{{- if .Values.networkPolicy.enabled }}
# Only assigners, callers and Prometheus reach an assigner.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: assigner
  labels: {app: assigner, {{ include "mandoline.labels" . }}}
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
        {{- range .Values.access.namespaces }}
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ . }}}
          podSelector:
            matchLabels: {mandoline: caller}
        {{- end }}
      ports:
        - {port: 7400}
    - from: {{- include "mandoline.prometheus" . | nindent 8 }}
      ports:
        - {port: 7400}
{{- if .Values.proxy.enabled }}
---
# The admin port is for probes, and for Prometheus.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: proxy
  labels: {app: proxy, {{ include "mandoline.labels" . }}}
spec:
  podSelector:
    matchLabels: {app: proxy}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 8080}
    - from: {{- include "mandoline.prometheus" . | nindent 8 }}
      ports:
        - {port: 7480}
{{- end }}
{{- if and .Values.sample.enabled .Values.proxy.enabled }}
---
# The sample's port for requests checks no caller, so only the proxies and its own pods reach it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kv
  labels: {app: kv, {{ include "mandoline.labels" . }}}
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
{{- end }}
{{- end }}
{{- if .Values.podDisruptionBudget.enabled }}
---
# Two of three assigners decide: a drained machine takes one at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: assigner
  labels: {app: assigner, {{ include "mandoline.labels" . }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: assigner}
{{- if .Values.proxy.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: proxy
  labels: {app: proxy, {{ include "mandoline.labels" . }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: proxy}
{{- end }}
{{- if .Values.sample.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kv
  labels: {app: kv, {{ include "mandoline.labels" . }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kv}
{{- end }}
{{- end -}}
