{{- if and .Values.rootPasswordSecret (not .Values.stopped) }}
{{- $name := include "kelson.name" . }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-auth
  labels: { app: {{ $name }}-auth }
  annotations:
    helm.sh/hook: post-install,post-upgrade
spec:
  # The first attempts fail, until the members serve.
  backoffLimit: 10
  # Where no tool knows Helm's hooks, a finished Job would refuse the next image.
  ttlSecondsAfterFinished: 300
  template:
    metadata:
      labels: {{ include "kelson.podLabels" (list . (print $name "-auth")) }}
    spec:
      restartPolicy: OnFailure
      {{- include "kelson.pod" . | nindent 6 }}
      containers:
        - name: auth
          {{- /* The client needs little of a member's resources. */}}
          {{- $small := dict "requests" (dict "cpu" "10m") "limits" (dict "memory" "128Mi") }}
          {{- include "kelson.container" (dict "Chart" .Chart "Values" (set (deepCopy .Values) "resources" $small)) | nindent 10 }}
          env:
            - { name: ETCDCTL_ENDPOINTS, value: "https://{{ $name }}:2379" }
            {{- include "kelson.login" . | nindent 12 }}
          command: [/usr/local/bin/etcdctl, auth, enable, --add-root, --command-timeout=30s]
          volumeMounts:
            - { name: server-tls, mountPath: /tls/server, readOnly: true }
      volumes:
        - { name: server-tls, secret: { secretName: {{ include "kelson.serverSecret" . | quote }} } }
{{- end }}
