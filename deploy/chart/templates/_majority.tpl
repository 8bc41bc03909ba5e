{{/*
Refuses an update that would take the majority from the assigners. The second in the list is the checksum of their new pods.

Kubernetes replaces pods from the highest number down, and waits only for those that it has passed. So it stops a ready assigner although one with a
lower number is down. Without a cluster, as in `helm template`, `lookup` finds nothing.
The check runs once, so it cannot see an assigner that fails during the update.
*/}}
{{- define "mandoline.keepMajority" }}
{{- $root := index . 0 }}
{{- $set := lookup "apps/v1" "StatefulSet" $root.Release.Namespace "assigner" }}
{{- $installed := dig "metadata" "annotations" "checksum/pods" "" $set }}
{{- if and $set (ne $installed (index . 1)) }}
  {{- $count := min $set.spec.replicas $root.Values.assigner.replicas | int }}
  {{- $down := list }}
  {{- range $index := until $count }}
    {{- $name := print "assigner-" $index }}
    {{- $pod := lookup "v1" "Pod" $root.Release.Namespace $name }}
    {{- $ready := false }}
    {{- range dig "status" "conditions" list $pod }}
      {{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}
        {{- $ready = true }}
      {{- end }}
    {{- end }}
    {{- if not $ready }}
      {{- $down = append $down $name }}
    {{- else if and $down (ge (len $down) (div $count 2)) }}
      {{- $cause := printf "this update would stop %s while others are not ready (%s), and the assigners would lose their majority" $name (join ", " $down) }}
      {{- $advice := "Wait until all are ready. Or set assigner.updateStrategy=OnDelete: then only the pods that you delete are replaced" }}
      {{- /* Charts without the checksum leave `rollingUpdate` to its default. A server-side apply cannot remove a default, but OnDelete forbids it. */}}
      {{- fail (print $cause ". " $advice (empty $installed | ternary ". With Helm 4, also give --server-side=false" "")) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}
