# The chart with every kind of listener, and with a fourth pod that joins.
replicas: 4
unencryptedProtocol: SASL_PLAINTEXT
external:
  type: LoadBalancer
  annotations: {external-dns.alpha.kubernetes.io/hostname: "kauri-{id}.example.com"}
settings:
  wal_budget_bytes: 1073741824
  group_initial_rebalance_delay_ms: 0
  certificate_names: kauri.example.com
