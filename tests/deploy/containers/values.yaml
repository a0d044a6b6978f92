# The chart with every kind of listener, and with a fourth pod that joins.
replicas: 4
unencryptedProtocol: SASL_PLAINTEXT
external:
  type: LoadBalancer
  sourceRanges: [10.81.0.0/16]
  annotations: {external-dns.alpha.kubernetes.io/hostname: "kauri-{id}.example.com"}
metricsFrom: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
registry:
  hosts: [schemas.example.com]
settings:
  wal_budget_bytes: 1073741824
  group_initial_rebalance_delay_ms: 0
  certificate_names: kauri.example.com
