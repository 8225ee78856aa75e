{{- $name := include "kelson.name" . }}
{{- if .Values.monitoring.enabled }}
{{- $labels := merge (dict) .Values.monitoring.labels (dict "app" $name) }}
{{- $job := include "kelson.job" . }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: { app: {{ $name }} }
  podMetricsEndpoints:
    - port: metrics
      {{- with .Values.monitoring.interval }}
      interval: {{ . }}
      {{- end }}
      relabelings:
        - { action: replace, targetLabel: job, replacement: {{ $job }} }
        # The address of a pod changes.
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name] }
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  {{- .Files.Get "rules.yaml" | replace `job=~".*etcd.*"` (printf "job=%q" $job) | fromYaml | toYaml | nindent 2 }}
{{- end }}
