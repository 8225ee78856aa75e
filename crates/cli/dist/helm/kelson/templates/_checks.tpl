{{/* Refuses values that would have no effect or would harm a cluster, where the schema cannot say how to fix them. */}}
{{- define "kelson.check" -}}
{{- $values := .Values }}
{{- $_ := required "image is not set: push Kelson's image to your registry, and give --set image=REPOSITORY:TAG" $values.image }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,39}$" .Release.Name) }}
{{- fail "the name of the release becomes a host name: begin with a letter, and use up to 40 letters, digits and hyphens" }}
{{- end }}
{{- if eq (include "kelson.serverSecret" .) (include "kelson.peerSecret" .) }}
{{- fail "tls.serverSecret and tls.peerSecret are the same, so each client could act as a member: give the peers a CA of their own" }}
{{- end }}

{{- $hasRepository := include "kelson.repository" . }}
{{- $repository := "backup.existingClaim or backup.s3.url" }}
{{- $needs := list
  (list "tls.certManager." $values.tls.certManager (list "issuerRef" "dnsNames") $values.tls.certManager.enabled "tls.certManager.enabled=true")
  (list "monitoring." $values.monitoring (list "labels" "interval") $values.monitoring.enabled "monitoring.enabled=true")
  (list "backup.s3." $values.backup.s3 (list "endpoint" "region" "credentialsSecret" "caSecret") $values.backup.s3.url "backup.s3.url")
  (list "backup." $values.backup (list "interval" "keep" "keySecret") $hasRepository $repository)
  (list "" $values (list "restore") $hasRepository $repository)
  (list "" $values (list "restore") $values.stopped "stopped=true") }}
{{- range $need := $needs }}
{{- range $name := index $need 2 }}
{{- if and (get (index $need 1) $name) (not (index $need 3)) }}
{{- fail (printf "%s%s needs %s" (index $need 0) $name (index $need 4)) }}
{{- end }}
{{- end }}
{{- end }}
{{- if and $values.backup.existingClaim $values.backup.s3.url }}
{{- fail "backup.existingClaim and backup.s3.url are both set: choose one repository" }}
{{- end }}

{{- $taken := list }}
{{- range include "kelson.flags" . | fromYamlArray }}
{{- $taken = append $taken (splitList "=" . | first) }}
{{- end }}
{{- range $values.extraArgs }}
{{- $flag := splitList "=" . | first }}
{{- if has $flag $taken }}
{{- fail (printf "extraArgs has %s, which the chart sets: remove it, and see values.yaml" $flag) }}
{{- end }}
{{- if eq $flag "--config-file" }}
{{- fail "extraArgs has --config-file, which makes a member ignore the chart's flags: give the settings as flags" }}
{{- end }}
{{- end }}
{{- range $values.extraEnv }}
{{- $flag := .name | replace "ETCD_" "--" | replace "_" "-" | lower }}
{{- if or (has $flag $taken) (has .name (list "NAME" "ETCD_CONFIG_FILE")) }}
{{- fail (printf "extraEnv has %s, which conflicts with the chart's flags: remove it, and see values.yaml" .name) }}
{{- end }}
{{- end }}

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if and $values.restore .status.replicas }}
{{- fail "restore needs members that have stopped: upgrade with only stopped=true first, and wait until the pods are gone" }}
{{- end }}
{{- $added := sub $values.replicas .spec.replicas }}
{{- if and .spec.replicas $added (or (gt (mul $added $added) 1) (ne $values.initialClusterState "existing")) }}
{{- fail (printf "replicas is %v, but the cluster has %v members: run `etcdctl member add` or `member remove` first, change replicas by one, and set initialClusterState=existing" $values.replicas .spec.replicas) }}
{{- end }}
{{- end }}
{{- end }}
