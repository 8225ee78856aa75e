{{- with .Values.survivor }}
{{- $app := print (include "kelson.name" $) "-recover" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ . }}-recover{{ if $.Values.ignoreBackups }}-anyway{{ end }}
  labels: { app: {{ $app }} }
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ include "kelson.podLabels" (list $ $app) }}
    spec:
      restartPolicy: Never
      {{- include "kelson.pod" $ | nindent 6 }}
      containers:
        - name: recover
          {{- include "kelson.container" $ | nindent 10 }}
          {{- with include "kelson.repositoryEnv" $ }}{{ trim . | nindent 10 }}{{ end }}
          command:
            - /usr/local/bin/etcd
            - recover
            - --survivor
            - --yes
            - --data-dir={{ include "kelson.dataDir" $ }}
            - --peer-cert-file=/tls/peer/tls.crt
            - --peer-key-file=/tls/peer/tls.key
            - --peer-trusted-ca-file=/tls/peer/ca.crt
            {{- with include "kelson.repository" $ }}
            - {{ print "--from=" . | quote }}
            {{- end }}
            {{- with include "kelson.repositoryFlags" $ }}{{ trim . | nindent 12 }}{{ end }}
            {{- if $.Values.ignoreBackups }}
            - --ignore-backups
            {{- end }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/etcd }
            - { name: peer-tls, mountPath: /tls/peer, readOnly: true }
            {{- with include "kelson.backupMounts" $ }}{{ trim . | nindent 12 }}{{ end }}
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-{{ . }} } }
        - { name: peer-tls, secret: { secretName: {{ include "kelson.peerSecret" $ | quote }} } }
        {{- with include "kelson.backupVolumes" $ }}{{ trim . | nindent 8 }}{{ end }}
{{- end }}
