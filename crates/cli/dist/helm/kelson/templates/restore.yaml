{{- if .Values.restore }}
{{- $name := include "kelson.name" . }}
{{- range until (int .Values.replicas) }}
{{- $member := printf "%s-%d" $name . }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $member }}-restore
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
          {{- with $.Values.backup.s3.credentialsSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          {{- with $.Values.extraEnv }}
          env:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          command:
            - /usr/local/bin/etcd
            - backup
            - restore
            - {{ print "--from=" (include "kelson.repository" $) | quote }}
            - --name={{ $member }}
            - --data-dir=/var/lib/etcd/{{ $.Values.storage.directory }}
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
