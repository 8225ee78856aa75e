{{- if .Values.networkPolicy.enabled }}
{{- $name := include "kelson.name" . }}
{{- $namespace := list (dict "podSelector" (dict)) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: { app: {{ $name }} }
spec:
  podSelector:
    matchLabels: { app: {{ $name }} }
  policyTypes: [Ingress]
  ingress:
    # The members and the chart's Jobs.
    - ports: [{ port: client }, { port: peer }]
      from:
        - podSelector:
            matchExpressions:
              - { key: app, operator: In, values: [{{ $name }}, {{ $name }}-auth, {{ $name }}-recover, {{ $name }}-restore] }
    - ports: [{ port: client }]
      from: {{ .Values.networkPolicy.clients | default $namespace | toJson }}
    - ports: [{ port: metrics }]
      from: {{ .Values.networkPolicy.metrics | default $namespace | toJson }}
{{- end }}
