{{- with .Values.survivor }}
{{- $app := print (include "kelson.name" $) "-recover" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ . }}-recover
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
          command:
            - /usr/local/bin/etcd
            - recover
            - --survivor
            - --yes
            - --data-dir=/var/lib/etcd/{{ $.Values.storage.directory }}
            - --peer-cert-file=/tls/peer/tls.crt
            - --peer-key-file=/tls/peer/tls.key
            - --peer-trusted-ca-file=/tls/peer/ca.crt
          volumeMounts:
            - { name: data, mountPath: /var/lib/etcd }
            - { name: peer-tls, mountPath: /tls/peer, readOnly: true }
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: data-{{ . }} } }
        - { name: peer-tls, secret: { secretName: {{ include "kelson.peerSecret" $ | quote }} } }
{{- end }}
