apiVersion: v2
name: kelson
description: A cluster of Kelson, an etcd v3 server, with TLS, backups and alerts
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.25.0-0"
keywords: [etcd, key-value, raft]
