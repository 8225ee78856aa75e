# Turns on all that the chart renders, with a bucket.
image: registry.example/kelson/etcd:0.5.0
imagePullPolicy: Always
imagePullSecrets: [registry]
replicas: 5
rootPasswordSecret: root-password
extraArgs: [--auto-compaction-retention=5m]
extraEnv: [{ name: ETCD_LOG_LEVEL, value: warn }]
tls:
  serverSecret: given-server
  peerSecret: given-peer
  certManager:
    enabled: true
    issuerRef: { name: company, kind: ClusterIssuer }
    dnsNames: [etcd.example]
storage: { size: 20Gi, className: fast, directory: restored-1 }
resources:
  limits: { memory: 2Gi }
backup:
  s3: { url: "s3://backups/etcd", endpoint: "https://minio.example:9000", region: north, credentialsSecret: s3-login, caSecret: s3-ca }
  interval: "30 2 * * *"
  keep: 17
  keySecret: age-key
spread: { zones: DoNotSchedule, nodes: DoNotSchedule }
nodeSelector: { disk: ssd }
tolerations: [{ key: storage, operator: Exists }]
priorityClassName: system-cluster-critical
serviceAccountName: backup-writer
networkPolicy:
  enabled: true
  clients: [{ podSelector: { matchLabels: { role: shop } } }]
  metrics: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }]
podLabels: { cost-center: "42" }
podAnnotations: { team: platform }
podSecurityContext: { runAsUser: 4242 }
probes:
  startup: { failureThreshold: 721 }
  liveness: { failureThreshold: 93 }
  readiness: { initialDelaySeconds: 37 }
monitoring: { enabled: true, labels: { release: prometheus }, interval: 15s }
