{{/* Refuses values that would have no effect or would harm a cluster, where the schema cannot say how to fix them. */}}
{{- define "kelson.check" -}}
{{- $values := .Values }}
{{- $_ := required "image is not set: push Kelson's image to your registry, and give --set image=REPOSITORY:TAG" (include "kelson.image" .) }}
{{- /* The published chart 0.4.0 had its image among its default values. Only the values of that chart lack ignoreBackups. */}}
{{- if and .Chart.Annotations.image (contains "/etcd:0.4.0@" (include "kelson.image" .)) (not (hasKey $values "ignoreBackups")) }}
{{- fail "--reuse-values would keep the default image of the chart 0.4.0: upgrade once with --reset-then-reuse-values instead" }}
{{- end }}
{{- $fullName := include "kelson.name" . }}
{{- if not (or .Chart.IsRoot $values.fullnameOverride) }}
{{- fail "a subchart needs fullnameOverride, or its objects would have the names of its parent's: for a cluster that exists, give the name of its StatefulSet" }}
{{- end }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,39}$" $fullName) }}
{{- fail "the name of the release, or fullnameOverride, becomes a host name: begin with a letter, and use up to 40 letters, digits and hyphens" }}
{{- end }}
{{- if hasKey $values.podLabels "app" }}
{{- fail "podLabels has app, by which the Services find the members: use another label" }}
{{- end }}
{{- if eq (include "kelson.serverSecret" .) (include "kelson.peerSecret" .) }}
{{- fail "tls.serverSecret and tls.peerSecret are the same, so each client could act as a member: give the peers a CA of their own" }}
{{- end }}

{{- $hasRepository := include "kelson.repository" . }}
{{- $repository := "backup.existingClaim or backup.s3.url" }}
{{- $needs := list
  (list "tls.certManager." $values.tls.certManager (list "issuerRef" "dnsNames") $values.tls.certManager.enabled "tls.certManager.enabled=true")
  (list "monitoring." $values.monitoring (list "labels" "interval") $values.monitoring.enabled "monitoring.enabled=true")
  (list "networkPolicy." $values.networkPolicy (list "clients" "metrics") $values.networkPolicy.enabled "networkPolicy.enabled=true")
  (list "backup.s3." $values.backup.s3 (list "endpoint" "region" "credentialsSecret" "caSecret") $values.backup.s3.url "backup.s3.url")
  (list "backup." $values.backup (list "interval" "keep" "keySecret") $hasRepository $repository)
  (list "" $values (list "restore") $hasRepository $repository)
  (list "" $values (list "ignoreBackups") $values.survivor "survivor")
  (list "" $values (list "restore" "survivor") $values.stopped "stopped=true") }}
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
{{- if and $values.restore $values.survivor }}
{{- fail "restore and survivor are both set: choose the backups or the data of one member" }}
{{- end }}
{{- if and $values.survivor (not (regexMatch (printf "^%s-[0-%d]$" $fullName (sub $values.replicas 1)) $values.survivor)) }}
{{- fail (printf "survivor is %s: name one of the pods, such as %s-0" $values.survivor $fullName) }}
{{- end }}

{{- $taken := list "--initial-cluster" }}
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

{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $fullName }}
{{- if and (or $values.restore $values.survivor) .status.replicas }}
{{- fail "restore and survivor need members that have stopped: upgrade with only stopped=true first, and wait until the pods are gone" }}
{{- end }}
{{- range (first .spec.template.spec.containers).command }}
{{- if and (hasPrefix "--data-dir=" .) (ne . (print "--data-dir=" (include "kelson.dataDir" $))) }}
{{- fail (printf "the members have %s, and another directory would have other data or none: set storage.directory=%s. A restore needs no new directory" . (base .)) }}
{{- end }}
{{- end }}
{{- end }}
{{- include "kelson.checkQuorum" . }}
{{- end }}

{{/*
Refuses an upgrade that could stop a member which the quorum needs. Without the feature gate MaxUnavailableStatefulSet,
the StatefulSet controller restarts a pod as soon as all pods with higher ordinals are updated and ready. The controller
ignores the pods with lower ordinals, and the disruption budget. A chart cannot read feature gates, so the check applies
to every version of Kubernetes.
*/}}
{{- define "kelson.checkQuorum" -}}
{{- $name := include "kelson.name" . }}
{{- range $expected, $ordinal := include "kelson.readyOrdinals" . | fromJsonArray }}
{{- $pod := printf "%s-%d" $name (int $ordinal) }}
{{- if ge (int $ordinal) (int $.Values.replicas) }}
{{- fail (printf "replicas=%d would stop %s, which is still a member: run `kelson member remove` for that member first, and wait until its pod is no longer ready" (int $.Values.replicas) $pod) }}
{{- end }}
{{- if and (ne (int $ordinal) $expected) (not $.Values.stopped) (not (include "kelson.isRolloutPaused" $)) }}
{{- $down := printf "%s-%d" $name $expected }}
{{- fail (printf "%s is not ready, and a rollout would also stop %s, which can end the quorum: repeat the upgrade when %s is ready. If the upgrade cannot wait, pause rollouts with this command, repeat the upgrade, and follow the steps that Helm then prints:\n\n  %s" $down $pod $down (include "kelson.strategyCommand" (list $ "OnDelete"))) }}
{{- end }}
{{- end }}
{{- end }}
