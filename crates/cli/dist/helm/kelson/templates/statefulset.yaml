{{- include "kelson.check" . }}
{{- $name := include "kelson.name" . }}
# The list of members is not in the pod template, so that a new list restarts no pod. Only a member without data needs it.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  labels: { app: {{ $name }} }
data:
  ETCD_INITIAL_CLUSTER: {{ include "kelson.initialCluster" . }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  serviceName: {{ $name }}-members
  # Each further member also needs an entry in the ConfigMap, and `kelson member add`.
  replicas: {{ if .Values.stopped }}0{{ else }}{{ .Values.replicas }}{{ end }}
  # One after the other, the first member would wait for a quorum for ever.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      labels: {{ include "kelson.podLabels" (list . $name) }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "kelson.pod" . | nindent 6 }}
      # Only the affinity has an effect on nodes without a zone.
      affinity:
        podAntiAffinity:
          {{- if eq .Values.spread.nodes "DoNotSchedule" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: {{ $name }} }
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: { app: {{ $name }} }
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.spread.zones }}
          labelSelector:
            matchLabels: { app: {{ $name }} }
      containers:
        - name: etcd
          {{- include "kelson.container" . | nindent 10 }}
          envFrom:
            - configMapRef: { name: {{ $name }}-members }
            {{- with .Values.backup.s3.credentialsSecret }}
            - secretRef: { name: {{ quote . }} }
            {{- end }}
          env:
            - name: NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- if .Values.clientEnvironment }}
            - { name: ETCDCTL_ENDPOINTS, value: "https://$(NAME).{{ $name }}-members:2379" }
            {{- include "kelson.login" . | nindent 12 }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          command:
            - /usr/local/bin/etcd
            {{- include "kelson.flags" . | nindent 12 }}
            {{- with .Values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          startupProbe:
            httpGet: { path: /readyz, port: metrics }
            {{- toYaml .Values.probes.startup | nindent 12 }}
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            {{- toYaml .Values.probes.liveness | nindent 12 }}
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            {{- toYaml .Values.probes.readiness | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/etcd }
            - { name: server-tls, mountPath: /tls/server, readOnly: true }
            - { name: peer-tls, mountPath: /tls/peer, readOnly: true }
            {{- with include "kelson.backupMounts" . }}{{ trim . | nindent 12 }}{{ end }}
      volumes:
        - { name: server-tls, secret: { secretName: {{ include "kelson.serverSecret" . | quote }} } }
        - { name: peer-tls, secret: { secretName: {{ include "kelson.peerSecret" . | quote }} } }
        {{- with include "kelson.backupVolumes" . }}{{ trim . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "kelson.claim" . | nindent 8 }}
