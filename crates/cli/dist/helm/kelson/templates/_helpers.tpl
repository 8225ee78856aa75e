{{/* The beginning of the names of all objects, and the host name for clients. */}}
{{- define "kelson.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{- define "kelson.image" -}}
{{ .Values.image | default .Chart.Annotations.image }}
{{- end }}

{{/* The ordinals of the pods that are ready and not terminating, as a JSON list. Empty under `helm template`. */}}
{{- define "kelson.readyOrdinals" -}}
{{- $name := include "kelson.name" . }}
{{- $ready := list }}
{{- range $ordinal := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int | until }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace (printf "%s-%d" $name $ordinal) }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (eq .type "Ready") (eq .status "True") (not $pod.metadata.deletionTimestamp) }}
{{- $ready = append $ready $ordinal }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $ready }}
{{- end }}

{{/*
Empty unless the user has paused rollouts. The chart leaves updateStrategy to kubectl, because a server-side apply cannot
remove the field rollingUpdate, which Kubernetes fills in and then refuses beside OnDelete.
*/}}
{{- define "kelson.isRolloutPaused" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kelson.name" .) }}
{{- if eq (dig "spec" "updateStrategy" "type" "" $live) "OnDelete" }}true{{ end }}
{{- end }}

{{/* The command that sets updateStrategy, from a list of the root context and the strategy. */}}
{{- define "kelson.strategyCommand" -}}
kubectl -n {{ (first .).Release.Namespace }} patch statefulset {{ include "kelson.name" (first .) }} -p '{"spec":{"updateStrategy":{"type":"{{ last . }}","rollingUpdate":null}}}'
{{- end }}

{{- define "kelson.serverSecret" -}}
{{ .Values.tls.serverSecret | default (print (include "kelson.name" .) "-server") }}
{{- end }}

{{- define "kelson.peerSecret" -}}
{{ .Values.tls.peerSecret | default (print (include "kelson.name" .) "-peer") }}
{{- end }}

{{- define "kelson.initialCluster" -}}
{{- $name := include "kelson.name" . }}
{{- $members := list }}
{{- range until (int .Values.replicas) }}
{{- $members = append $members (printf "%s-%d=https://%s-%d.%s-members:2380" $name . $name . $name) }}
{{- end }}
{{- join "," $members }}
{{- end }}

{{- define "kelson.dataDir" -}}
/var/lib/etcd/{{ .Values.storage.directory | default "data" }}
{{- end }}

{{/* The spec of a member's claim. */}}
{{- define "kelson.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.storage.className }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: { storage: {{ .Values.storage.size }} }
{{- end }}

{{/* The variables of a Job that reads the repository. */}}
{{- define "kelson.repositoryEnv" -}}
{{- with .Values.backup.s3.credentialsSecret }}
envFrom:
  - secretRef: { name: {{ quote . }} }
{{- end }}
{{- with .Values.extraEnv }}
env:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Empty without backups. */}}
{{- define "kelson.repository" -}}
{{ if .Values.backup.existingClaim }}/backups{{ else }}{{ .Values.backup.s3.url }}{{ end }}
{{- end }}

{{/* The flags that a member shares with `kelson backup`. */}}
{{- define "kelson.repositoryFlags" -}}
{{- with .Values.backup.s3.endpoint }}
- {{ print "--backup-s3-endpoint=" . | quote }}
{{- end }}
{{- with .Values.backup.s3.region }}
- {{ print "--backup-s3-region=" . | quote }}
{{- end }}
{{- if .Values.backup.s3.caSecret }}
- --backup-s3-ca-file=/tls/s3/ca.crt
{{- end }}
{{- if .Values.backup.keySecret }}
- --backup-key-file=/backup-key/backup.key
{{- end }}
{{- end }}

{{/* The flags of a member without extraArgs, as a YAML list. */}}
{{- define "kelson.flags" -}}
- --name=$(NAME)
- --data-dir={{ include "kelson.dataDir" . }}
- --listen-client-urls=https://0.0.0.0:2379
# OpenSSL accepts a wildcard only before two or more labels.
- --advertise-client-urls=https://$(NAME).{{ include "kelson.name" . }}-members.{{ .Release.Namespace }}.svc:2379
- --listen-peer-urls=https://0.0.0.0:2380
- --initial-advertise-peer-urls=https://$(NAME).{{ include "kelson.name" . }}-members:2380
- --listen-metrics-urls=http://0.0.0.0:2381
- --cert-file=/tls/server/tls.crt
- --key-file=/tls/server/tls.key
- --trusted-ca-file=/tls/server/ca.crt
- --client-cert-auth
- --peer-cert-file=/tls/peer/tls.crt
- --peer-key-file=/tls/peer/tls.key
- --peer-trusted-ca-file=/tls/peer/ca.crt
- --peer-client-cert-auth
# The address of a pod changes, and only members have a certificate of this CA.
- --peer-skip-client-san-verification
# Without it, pods with empty volumes could found a second cluster.
- --auto-heal
{{- if not (regexMatch "(?i)auto.compaction" (list .Values.extraArgs .Values.extraEnv | toJson)) }}
- --auto-compaction-retention=1h
{{- end }}
{{- with include "kelson.repository" . }}
- {{ print "--backup-to=" . | quote }}
{{- end }}
{{- with .Values.backup.interval }}
- {{ print "--backup-interval=" . | quote }}
{{- end }}
{{- with .Values.backup.keep }}
- --backup-keep={{ int . }}
{{- end }}
{{- include "kelson.repositoryFlags" . }}
{{- end }}

{{/* The labels of a pod, from a list of the root context and the value of `app`. */}}
{{- define "kelson.podLabels" -}}
{{ merge (dict "app" (last .)) (first .).Values.podLabels | toJson }}
{{- end }}

{{/* The variables with which the client connects, apart from its endpoint. */}}
{{- define "kelson.login" -}}
- { name: ETCDCTL_CACERT, value: /tls/server/ca.crt }
- { name: ETCDCTL_CERT, value: /tls/server/tls.crt }
- { name: ETCDCTL_KEY, value: /tls/server/tls.key }
{{- with .Values.rootPasswordSecret }}
- { name: ETCDCTL_USER, value: root }
- name: ETCDCTL_PASSWORD
  valueFrom: { secretKeyRef: { name: {{ quote . }}, key: password } }
{{- end }}
{{- end }}

{{/* What the pods of members and of Jobs share. */}}
{{- define "kelson.pod" -}}
# The variables of a Service named etcd would look like settings.
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $field := list "serviceAccountName" "priorityClassName" "nodeSelector" "tolerations" }}
{{- with get $.Values $field }}
{{ toYaml (dict $field .) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "kelson.container" -}}
image: {{ include "kelson.image" . | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
resources:
  {{- toYaml .Values.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{- define "kelson.backupMounts" -}}
{{- if include "kelson.repository" . }}
# `kelson backup` decompresses there.
- { name: tmp, mountPath: /tmp }
{{- end }}
{{- if .Values.backup.existingClaim }}
- { name: backups, mountPath: /backups }
{{- end }}
{{- if .Values.backup.s3.caSecret }}
- { name: s3-tls, mountPath: /tls/s3, readOnly: true }
{{- end }}
{{- if .Values.backup.keySecret }}
- { name: backup-key, mountPath: /backup-key, readOnly: true }
{{- end }}
{{- end }}

{{- define "kelson.backupVolumes" -}}
{{- if include "kelson.repository" . }}
- { name: tmp, emptyDir: {} }
{{- end }}
{{- with .Values.backup.existingClaim }}
- { name: backups, persistentVolumeClaim: { claimName: {{ quote . }} } }
{{- end }}
{{- with .Values.backup.s3.caSecret }}
- { name: s3-tls, secret: { secretName: {{ quote . }} } }
{{- end }}
{{- with .Values.backup.keySecret }}
- { name: backup-key, secret: { secretName: {{ quote . }} } }
{{- end }}
{{- end }}

{{/* The alert rules select it. Those of etcd need a name with "etcd". */}}
{{- define "kelson.job" -}}
etcd/{{ .Release.Namespace }}/{{ include "kelson.name" . }}
{{- end }}
