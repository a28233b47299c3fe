apiVersion: v2
name: metcd
description: A replicated key-value server with etcd's guarantees and a plain HTTP API
type: application
version: 0.10.0
appVersion: 0.10.0
kubeVersion: ">=1.27.0-0"
