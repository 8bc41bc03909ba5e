{{/*
Refuses assigners that would admit anyone, unless the values allow that. It also refuses to turn TLS on or off in a running cluster,
because the values of an installation without TLS may simply lack `tls.secret`.
*/}}
{{- define "mandoline.checkAccess" }}
{{- if and (not .Values.insecure) (not (and .Values.access.enabled .Values.tls.secret)) }}
  {{- fail "without both tls.secret and access.enabled, anyone in the network could control the cluster. See docs/kubernetes.md, or set insecure=true" }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "assigner" }}
  {{- $hasTls := contains "MANDOLINE_TLS_CERT" (toYaml .spec.template) }}
  {{- if ne $hasTls (not (empty $.Values.tls.secret)) }}
    {{- $advice := $hasTls | ternary "with TLS, so keep tls.secret" "without TLS, so keep that by --set insecure=true,tls.secret=" }}
    {{- fail (print "pods with and without TLS cannot call each other. This cluster runs " $advice " or first delete the StatefulSet assigner, which stops the cluster") }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The `tlsMode` of a gate (the second in the list). */}}
{{- define "mandoline.tlsMode" -}}
{{ (index . 1).tlsMode | default (empty (index . 0).Values.tls.secret | ternary "none" "mutual") }}
{{- end }}

{{/*
Refuses a `tlsMode` that admits anyone, or that skips a step. Pods change one after another, so proxies and gates must work together
in both the old mode and the new one.
*/}}
{{- define "mandoline.checkTlsMode" }}
{{- $root := index . 0 }}
{{- $gate := index . 1 }}
{{- $mode := include "mandoline.tlsMode" . }}
{{- if and (ne $mode "none") (not $root.Values.tls.secret) }}
  {{- fail (printf "TLS for the gate %s needs the CA in tls.secret" $gate.job) }}
{{- end }}
{{- if not (or (eq $mode "mutual") $gate.insecure $root.Values.insecure) }}
  {{- fail (printf "with the tlsMode %s, the gate %s admits anyone. For the steps towards mutual, also give it `insecure: true`" $mode $gate.job) }}
{{- end }}
{{- $set := lookup "apps/v1" "StatefulSet" $root.Release.Namespace $gate.job }}
{{- if and (dig "spec" "replicas" 0 $set) (ne (toString $gate.replicas) "0") }}
  {{- /* The chart of 0.1.1 left no annotation. Its gates have no TLS, or require it without a client certificate. */}}
  {{- $unnamed := contains "MANDOLINE_GATE_TLS" (toYaml $set.spec.template) | ternary "required" "none" }}
  {{- $running := dig "metadata" "annotations" "mandoline/tls-mode" $unnamed $set }}
  {{- $steps := dict "none" (list "none" "optional") "optional" (list "none" "optional" "preferred") "required" (list "preferred") }}
  {{- $steps = merge $steps (dict "preferred" (list "optional" "preferred" "mutual") "mutual" (list "preferred" "mutual")) }}
  {{- if not (has $mode (get $steps $running)) }}
    {{- $advice := printf "Give it the tlsMode %s first, with `insecure: true`" (get $steps $running | join " or ") }}
    {{- fail (printf "requests would fail while the gate %s changes its tlsMode from %s to %s. %s" $gate.job $running $mode $advice) }}
  {{- end }}
{{- end }}
{{- end }}
