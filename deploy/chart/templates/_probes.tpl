{{/*
The kind of probes for a gate (the second in the list) without `probes`. Its image brings its own program, and that of a80eeecd has no port for
probes. So an installed gate keeps `tcp` until its image changes.
*/}}
{{- define "mandoline.gateProbes" -}}
{{- $gate := index . 1 -}}
{{- $set := lookup "apps/v1" "StatefulSet" (index . 0).Release.Namespace $gate.job -}}
{{- $installed := dig "spec" "template" "spec" "containers" (list dict) $set | first -}}
{{- $port := dig "readinessProbe" "tcpSocket" "port" "" $installed | toString -}}
{{ and (eq $port "gate") (eq (get $installed "image") $gate.image) | ternary "tcp" "agent" }}
{{- end }}

{{- define "mandoline.probes.tcp" -}}
readinessProbe: {tcpSocket: {port: gate}, periodSeconds: 2}
{{- end }}

{{/* The startup probe ends as soon as the agent runs. It keeps the liveness probe from killing a program that lacks the port. */}}
{{- define "mandoline.probes.agent" -}}
startupProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 2, failureThreshold: 999999}
readinessProbe: {httpGet: {path: /readyz, port: admin}, periodSeconds: 2}
livenessProbe: {httpGet: {path: /livez, port: admin}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 7}
{{- end }}
