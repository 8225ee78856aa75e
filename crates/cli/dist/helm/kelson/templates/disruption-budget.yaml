{{- $name := include "kelson.name" . }}
{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ $name }} }
{{- end }}
