{{- if .Values.restore }}
{{- $name := include "kelson.name" . }}
{{- range until (int .Values.replicas) }}
{{- $member := printf "%s-%d" $name . }}
{{- if not (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (print "data-" $member)) }}
---
# A StatefulSet without pods makes no claims.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $member }}
  labels: { app: {{ $name }} }
  annotations: { helm.sh/resource-policy: keep, argocd.argoproj.io/sync-options: Prune=false }
spec:
  {{- include "kelson.claim" $ | nindent 2 }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $member }}-restore-{{ $.Release.Revision }}
  labels: { app: {{ $name }}-restore }
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ include "kelson.podLabels" (list $ (print $name "-restore")) }}
    spec:
      restartPolicy: Never
      {{- include "kelson.pod" $ | nindent 6 }}
      containers:
        - name: restore
          {{- include "kelson.container" $ | nindent 10 }}
          {{- with include "kelson.repositoryEnv" $ }}{{ trim . | nindent 10 }}{{ end }}
          command:
            - /usr/local/bin/etcd
            - backup
            - restore
            - {{ print "--from=" (include "kelson.repository" $) | quote }}
            - --name={{ $member }}
            - --data-dir={{ include "kelson.dataDir" $ }}
            # A rollback to this release runs the Job again, which then fails, because this name is taken.
            - --replace=release-{{ $.Release.Revision }}
            - --initial-advertise-peer-urls=https://{{ $member }}.{{ $name }}-members:2380
            - --initial-cluster={{ include "kelson.initialCluster" $ }}
            {{- with include "kelson.repositoryFlags" $ }}{{ trim . | nindent 12 }}{{ end }}
            {{- toYaml $.Values.restore | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/etcd }
            {{- include "kelson.backupMounts" $ | trim | nindent 12 }}
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-{{ $member }} } }
        {{- include "kelson.backupVolumes" $ | trim | nindent 8 }}
{{- end }}
{{- end }}
