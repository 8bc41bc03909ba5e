apiVersion: v2
name: mandoline
description: An auto-sharder. Assigners balance the keys of a service over its tasks, and proxies route by them.
type: application
version: 0.2.0
appVersion: 0.2.0
# Its pods wait in a `sleep` hook before they stop.
kubeVersion: '>=1.30.0-0'
