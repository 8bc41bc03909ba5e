{{/*
The probes of a gate. Its image brings its own program, and one before 0.1.1 may have no port for probes. Such a program stops at `--version`,
and so passes. Later ones ask the agent.

A pod is ready after 30 s without a failure. By then it has had its first keys: it stands by for 12 s, and a round comes every 10 s.
*/}}
{{- define "mandoline.gateProbes" -}}
readinessProbe: {exec: {command: [/mandoline, --version, probe, /readyz]}, periodSeconds: 2, timeoutSeconds: 5, successThreshold: 16}
livenessProbe: {exec: {command: [/mandoline, --version, probe, /livez]}, periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 7}
{{- end }}
