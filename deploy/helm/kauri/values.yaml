# docs/operations/containers.md explains how to install, grow and shrink a cluster.

image:
  # Where you have pushed the image of deploy/Containerfile.
  repository: kauri
  # The default is the chart's appVersion.
  tag: ""
  pullSecrets: []

# The number of nodes. Raise it to grow. Run `kauri node remove` for the highest ids before you lower it.
replicas: 3
# The first pods form the cluster, and the others join it. Never change this after the installation.
founders: 3

# The Secret whose entry cluster.key is the cluster key. The default is the name of the StatefulSet.
clusterKeySecret: ""
# Run without a cluster key. Whoever reaches a port may then do everything.
insecure: false

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# SASL_PLAINTEXT or PLAINTEXT adds a listener without TLS on port 9093, for example behind a service mesh.
unencryptedProtocol: ""

# A listener for clients outside of Kubernetes, with one Service for each pod.
external:
  # LoadBalancer or NodePort. Empty for none.
  type: ""
  # The host that those clients are told. {id} stands for the node's id. You provide the DNS records.
  host: kauri-{id}.example.com
  # The port of each LoadBalancer.
  port: 9094
  # The NodePort of node 0. The other nodes have the following ports.
  firstNodePort: 30092
  # Local keeps the client's address, which ACLs for hosts, quotas and the audit log use. A NodePort then works only on
  # the machine of its pod. With Cluster, Kauri sees the addresses of Kubernetes nodes.
  trafficPolicy: Local
  # The networks that may connect, such as [203.0.113.0/24]. Empty for all.
  sourceRanges: []
  # Allow this listener although clients need no login. Whoever reaches it may then do everything.
  insecure: false
  # Annotations of the Services. {id} stands for the node's id.
  annotations: {}

# The schema registry, on port 8081 of its own Service. Its pods get the cluster key.
registry:
  # 0 for none.
  replicas: 2
  # Host names that callers use, besides those of the Service.
  hosts: []
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  podAnnotations: {}

# Further keys of docs/reference/settings.md, such as `default_partitions: 6`.
settings:
  log_format: json

storage:
  size: 100Gi
  # Empty for the default class.
  className: ""

# Tiered storage: see docs/operations/tiered-storage.md.
remoteStorage:
  # s3://, gs:// or az://BUCKET/PREFIX. Empty for none. gs:// and az:// were never run.
  location: ""
  # A Secret whose entries are the provider's variables, such as AWS_ACCESS_KEY_ID and AWS_REGION.
  credentialsSecret: ""
  # A ServiceAccount that the provider maps to a role, in place of a key.
  serviceAccount: ""

resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 4Gi}

# No two pods share a value of this label of Kubernetes nodes. Empty allows that, for tests on one machine.
spreadBy: kubernetes.io/hostname
# Several pods may share a value of that label, and are only spread evenly. Each gets its machine's name as `host`, so
# that no machine has two replicas of a partition. See docs/operations/sizing.md
shareMachines: false
nodeSelector: {}
tolerations: []
podAnnotations: {}

# Admit only the cluster's own pods to the ports for peers, the console and metrics.
networkPolicy: true
# Who else may reach the console and the metrics, as the `from` of a NetworkPolicy. `kubectl port-forward` always may.
# For example: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
consoleFrom: []
metricsFrom: []
