apiVersion: v2
name: kelson
description: A cluster of Kelson, an etcd v3 server, with TLS, backups and alerts
type: application
version: 0.5.0
appVersion: "0.5.0"
kubeVersion: ">=1.25.0-0"
keywords: [etcd, key-value, raft]
annotations:
  # The default image, which a published chart names here. In values.yaml, `helm upgrade --reuse-values` would replace
  # the default with that of the previous release.
  image: ""
