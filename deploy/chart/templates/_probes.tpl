{{/*
The probes of a gate.

A pod is ready after 30 s without a failure. By then it has had its first keys: it stands by for 12 s, and a round comes every 10 s.
*/}}
{{- define "mandoline.gateProbes" -}}
readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 2, timeoutSeconds: 5, successThreshold: 16}
livenessProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 7}
{{- end }}
