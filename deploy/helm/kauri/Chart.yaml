apiVersion: v2
name: kauri
description: A strongly consistent event log that speaks Kafka's protocol
type: application
version: 0.1.0
appVersion: 0.1.0
# For the label apps.kubernetes.io/pod-index.
kubeVersion: ">=1.28.0-0"
