apiVersion: v2
name: slotkeeper
description: A Raft-replicated slot coordinator for Redis Cluster and Valkey
type: application
version: 0.3.0
appVersion: "0.3.0"
kubeVersion: ">=1.25.0-0"
