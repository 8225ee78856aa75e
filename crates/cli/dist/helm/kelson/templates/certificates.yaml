{{- if .Values.tls.certManager.enabled }}
{{- $name := include "kelson.name" . }}
{{- $issuer := .Values.tls.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: { app: {{ $name }} }
spec:
  selfSigned: {}
{{- range $ca := ternary (list "peer-ca" "ca") (list "peer-ca") (empty $issuer) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $ca }}
  labels: { app: {{ $name }} }
spec:
  isCA: true
  commonName: {{ $name }}-{{ $ca }}
  secretName: {{ $name }}-{{ $ca }}
  duration: 87600h
  # With a new key, members would refuse each other until all certificates are renewed.
  privateKey: { algorithm: ECDSA, size: 256, rotationPolicy: Never }
  issuerRef: { name: {{ $name }}-self-signed }
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-{{ $ca }}
  labels: { app: {{ $name }} }
spec:
  ca: { secretName: {{ $name }}-{{ $ca }} }
{{- end }}
{{- $issuer = $issuer | default (dict "name" (print $name "-ca")) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-peer
  labels: { app: {{ $name }} }
spec:
  commonName: {{ $name }}-peer
  secretName: {{ include "kelson.peerSecret" . | quote }}
  dnsNames: ["*.{{ $name }}-members"]
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256 }
  issuerRef: { name: {{ $name }}-peer-ca }
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-server
  labels: { app: {{ $name }} }
spec:
  commonName: {{ $name }}-server
  secretName: {{ include "kelson.serverSecret" . | quote }}
  dnsNames:
    {{- range $host := list $name (print "*." $name "-members") }}
    {{- range list "" (print "." $.Release.Namespace) (print "." $.Release.Namespace ".svc") (print "." $.Release.Namespace ".svc.cluster.local") }}
    - {{ print $host . | quote }}
    {{- end }}
    {{- end }}
    {{- range .Values.tls.certManager.dnsNames }}
    - {{ quote . }}
    {{- end }}
  # etcdctl in the pods uses it, too.
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256 }
  issuerRef: {{ toJson $issuer }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-client
  labels: { app: {{ $name }} }
spec:
  commonName: {{ $name }}-client
  secretName: {{ $name }}-client
  usages: [digital signature, client auth]
  privateKey: { algorithm: ECDSA, size: 256 }
  issuerRef: {{ toJson $issuer }}
{{- end }}
