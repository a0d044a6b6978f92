# Runs three nodes in the current namespace:
#   kauri key new cluster.key && kubectl create secret generic kauri --from-file=cluster.key
#   kubectl apply -f deploy/kubernetes/kauri.yaml
#   kubectl exec kauri-0 -- kauri user add bob
# Clients in the cluster connect to kauri-0.kauri:9092,kauri-1.kauri:9092,kauri-2.kauri:9092.
# Begin an update only while all pods are ready: a StatefulSet does not consult the PodDisruptionBudget.
# To grow: set KAURI_JOIN below once the cluster has formed, and raise `replicas`. To shrink: run `kauri node remove` for the
# highest ids, and lower `replicas` when it has finished. See docs/operations/elasticity.md.
apiVersion: v1
kind: Service
metadata:
  name: kauri
  labels: {app: kauri}
spec:
  # Each pod gets its own DNS name, which peers must resolve before the pod is ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kauri}
  ports:
    - {name: kafka, port: 9092}
    - {name: peers, port: 9192}
    - {name: metrics, port: 9644}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kauri
spec:
  # Two of three are a majority.
  maxUnavailable: 1
  selector:
    matchLabels: {app: kauri}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kauri-peers
spec:
  # Only Kauri nodes may connect to the peer port.
  podSelector:
    matchLabels: {app: kauri}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: kauri}
      ports:
        - {port: 9192}
    - ports:
        - {port: 9092}
        - {port: 9644}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kauri
spec:
  serviceName: kauri
  replicas: 3
  # One pod alone never gets ready, so all must start at once. Updates still go pod by pod.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app: kauri}
  template:
    metadata:
      labels: {app: kauri}
    spec:
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: kauri}
      containers:
        - name: kauri
          image: kauri:latest
          args: [server]
          env:
            # The pod index: 0, 1 or 2. Needs Kubernetes 1.28 or later.
            - name: KAURI_NODE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: KAURI_NODES, value: "0=kauri-0.kauri:9192,1=kauri-1.kauri:9192,2=kauri-2.kauri:9192"}
            # Pods that KAURI_NODES does not list need this. Nodes that have it never form a new cluster.
            # - {name: KAURI_JOIN, value: "kauri-0.kauri:9192,kauri-1.kauri:9192,kauri-2.kauri:9192"}
            - {name: KAURI_ADVERTISED, value: "$(POD_NAME).kauri:9092"}
            - {name: KAURI_DATA_DIR, value: /var/lib/kauri/node}
            - {name: KAURI_CLUSTER_KEY, value: /etc/kauri/cluster.key}
            - {name: KAURI_LISTEN, value: "0.0.0.0:9092"}
            - {name: KAURI_PEER_LISTEN, value: "0.0.0.0:9192"}
            - {name: KAURI_METRICS_LISTEN, value: "0.0.0.0:9644"}
            - {name: KAURI_LOG_FORMAT, value: json}
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: peers, containerPort: 9192}
            - {name: metrics, containerPort: 9644}
          startupProbe:
            # Allow time to read the write-ahead log at start-up.
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
            periodSeconds: 10
            failureThreshold: 6
          readinessProbe:
            # Fails until the replicas are in sync, which can take hours on an empty volume. Never use it for liveness.
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
            periodSeconds: 2
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kauri}
            - {name: key, mountPath: /etc/kauri, readOnly: true}
      volumes:
        - name: key
          # 0440: a node refuses a key that all users can read.
          secret: {secretName: kauri, defaultMode: 288}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
