# The name of all objects. Empty means that of the release: `helm install etcd …` serves at https://etcd:2379.
# A subchart needs it. Another name is another cluster.
fullnameOverride: ""

# Empty means the image of the chart's version. Only a published chart has such an image, so the chart in the source tree
# requires this value. Give each version of Kelson its own tag, or name a digest.
image: ""
imagePullPolicy: IfNotPresent
# Names of Secrets.
imagePullSecrets: []

# README.md says how to change the number of members later.
replicas: 3
# A Secret with the key `password`. A Job adds the user root with it, and turns authentication on.
rootPasswordSecret: ""
# Gives the commands in the pods their endpoint, certificate and root's password. They then refuse the same settings as flags.
clientEnvironment: true
# Further flags. The members keep one hour of history, unless you set --auto-compaction-retention here; 0 keeps all.
extraArgs: []
extraEnv: []

tls:
  # Secrets with tls.crt, tls.key and ca.crt. Empty means RELEASE-server and RELEASE-peer.
  serverSecret: ""
  peerSecret: ""
  certManager:
    # cert-manager writes both Secrets, and RELEASE-client for your programs.
    enabled: false
    # {name, kind} of an issuer for the server and client certificates, which must fill in ca.crt. Empty means a CA
    # of this release. Peers always get their own CA, because a peer certificate gives full control of the cluster.
    issuerRef: {}
    # Further names in the server certificate.
    dnsNames: []

# Kubernetes cannot change the size or the class of a StatefulSet's volumes.
storage:
  size: 8Gi
  # Empty means the default class.
  className: ""
  # The data directory on each volume. Only a cluster that an earlier chart has restored has another one, and keeps it.
  # directory: data

# Kelson uses three quarters of limits.memory: see docs/LIMITS.md. Kubernetes also requests that limit.
resources:
  requests: { cpu: 100m }
  limits: { memory: 1Gi }

backup:
  # The repository: a claim with ReadWriteMany, or a bucket. Without one there are no backups.
  existingClaim: ""
  s3:
    # s3://BUCKET/PREFIX
    url: ""
    # The store, if it is not AWS.
    endpoint: ""
    region: ""
    # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Leave it empty for the web identity of serviceAccountName.
    credentialsSecret: ""
    # A Secret with the store's CA as ca.crt.
    caSecret: ""
  # A duration or a cron line. Empty means 1h.
  interval: ""
  # How many full backups stay. 0 means Kelson's default of 24.
  keep: 0
  # A Secret with an age key as backup.key, to encrypt the backups. Only a restore needs more than the public key.
  keySecret: ""

# Stops all members, and keeps their volumes.
stopped: false
# Flags of `kelson backup restore` with a recovery point, such as [--latest]. README.md has the steps.
restore: []
# The pod whose data go on after a loss of quorum, such as etcd-0. README.md has the steps.
survivor: ""
# The survivor goes on although the backups have later writes, or cannot be read.
ignoreBackups: false

# Only members reach the peer port.
networkPolicy:
  enabled: false
  # Who reaches the client port and the metrics port, as in `from` of a NetworkPolicy. Empty means the pods of this namespace.
  clients: []
  metrics: []

podDisruptionBudget:
  enabled: true

# ScheduleAnyway prefers an even spread over zones and a node for each member, DoNotSchedule demands them.
spread:
  zones: ScheduleAnyway
  nodes: ScheduleAnyway
nodeSelector: {}
tolerations: []
priorityClassName: ""
serviceAccountName: ""
podLabels: {}
podAnnotations: {}
# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  seccompProfile: { type: RuntimeDefault }

probes:
  # A member that receives all data, or converts those of etcd, starts for minutes.
  startup: { periodSeconds: 5, failureThreshold: 360 }
  liveness: { periodSeconds: 10, timeoutSeconds: 15, failureThreshold: 8 }
  readiness: { periodSeconds: 5, timeoutSeconds: 15 }

# A PodMonitor and a PrometheusRule for the Prometheus Operator.
monitoring:
  enabled: false
  # What your Prometheus selects them by, such as {release: prometheus}.
  labels: {}
  # Empty means that of Prometheus.
  interval: ""
