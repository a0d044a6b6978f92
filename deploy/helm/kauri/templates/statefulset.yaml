{{- $name := include "kauri.name" . }}
{{- $domain := include "kauri.domain" . }}
{{- $external := .Values.external }}
{{- if lt (int .Values.replicas) (int .Values.founders) }}
{{- fail "replicas is below founders: for a single node, install with founders=1" }}
{{- end }}
{{- if and .Values.insecure .Values.unencryptedProtocol }}
{{- fail "unencryptedProtocol is for a cluster with a key: with insecure, every listener is PLAINTEXT" }}
{{- end }}
{{- if and (eq $external.type "LoadBalancer") (gt (int .Values.replicas) 1) (not (contains "{id}" $external.host)) }}
{{- fail "external.host needs {id}: each node has a load balancer of its own" }}
{{- end }}
{{- if and $external.type (not $external.insecure) (or .Values.insecure (eq (toString (.Values.settings).security) "migrate")) }}
{{- fail "external.type would let clients outside of Kubernetes in without a login: turn security on, or set external.insecure=true" }}
{{- end }}
{{- if eq $external.type "NodePort" }}
{{- $isLocal := eq $external.trafficPolicy "Local" }}
{{- if and $isLocal .Values.spreadBy (gt (int .Values.replicas) 1) (not (contains "{id}" $external.host)) }}
{{- fail "external.host needs {id}: a NodePort works only on the machine of its pod. Or set external.trafficPolicy=Cluster, which hides the addresses of clients from ACLs" }}
{{- end }}
{{- if and $external.sourceRanges (not (and $isLocal .Values.networkPolicy)) }}
{{- fail "external.sourceRanges of a NodePort need networkPolicy=true and external.trafficPolicy=Local" }}
{{- end }}
{{- end }}

{{- $nodes := list }}
{{- $join := list }}
{{- range $id := until (int .Values.founders) }}
{{- $address := printf "%s-%d.%s:9192" $name $id $domain }}
{{- $nodes = append $nodes (printf "%d=%s" $id $address) }}
{{- $join = append $join $address }}
{{- end }}

{{- /* Every name by which a client in Kubernetes may dial the Service or the pod. */}}
{{- $hosts := list }}
{{- range list $name (print $name "." .Release.Namespace) (print $name "." .Release.Namespace ".svc") $domain }}
{{- $hosts = concat $hosts (list . (print "$(POD_NAME)." .)) }}
{{- end }}

{{- $settings := dict "data_dir" "/var/lib/kauri/node" "nodes" (join "," $nodes) "console_hosts" (join "," $hosts) }}
{{- $settings = merge $settings (dict "peer_listen" "0.0.0.0:9192" "metrics_listen" "0.0.0.0:9644" "console_listen" "0.0.0.0:9080") }}
{{- $listeners := list "INTERNAL://:9092" }}
{{- $advertised := list (printf "INTERNAL://$(POD_NAME).%s:9092" $domain) }}
{{- with .Values.unencryptedProtocol }}
{{- $listeners = append $listeners (print . "://:9093") }}
{{- $advertised = append $advertised (printf "%s://$(POD_NAME).%s:9093" . $domain) }}
{{- $_ := set $settings "allow_unencrypted" true }}
{{- end }}
{{- if $external.type }}
{{- $listeners = append $listeners "EXTERNAL://:9094" }}
{{- end }}
{{- $settings = merge $settings (dict "listeners" (join "," $listeners) "advertised_listeners" (join "," $advertised)) }}
{{- if .Values.insecure }}
{{- $_ := set $settings "insecure" true }}
{{- else }}
{{- $settings = merge $settings (dict "cluster_key" "/etc/kauri/cluster.key" "certificate_names" (join "," $hosts)) }}
{{- end }}
{{- with .Values.remoteStorage.location }}
{{- $_ := set $settings "remote_storage" . }}
{{- end }}
{{- if .Values.remoteStorage.credentialsSecret }}
{{- $_ := set $settings "remote_storage_credentials" "/etc/kauri-store" }}
{{- end }}
{{- if .Values.registry.replicas }}
{{- $_ := set $settings "console_registry" (include "kauri.registryUrl" .) }}
{{- end }}
{{- range $key, $value := .Values.settings }}
{{- /* Helm reads numbers as floats, and would print a large one with an exponent. */}}
{{- $text := kindIs "float64" $value | ternary (int64 $value) $value | toString }}
{{- $extends := and (hasKey $settings $key) (has $key (list "certificate_names" "console_hosts")) }}
{{- $_ := set $settings $key ($extends | ternary (print (get $settings $key) "," $text) $text) }}
{{- end -}}

apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "kauri.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # One pod alone never gets ready, so all must start at once. Updates still go pod by pod.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "kauri.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "kauri.selector" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      {{- with .Values.remoteStorage.serviceAccount }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        # Otherwise every start walks all files of the volume.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- if and .Values.spreadBy .Values.shareMachines }}
      topologySpreadConstraints:
        - maxSkew: 1
          minDomains: 3
          topologyKey: {{ .Values.spreadBy }}
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{- include "kauri.selector" . | nindent 14 }}
      {{- else if .Values.spreadBy }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: {{ .Values.spreadBy }}
              labelSelector:
                matchLabels: {{- include "kauri.selector" $ | nindent 18 }}
      {{- end }}
      containers:
        - name: kauri
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          # The shell adds what depends on the pod's index. `replicas` does not appear, so growing restarts no pod.
          command:
            - sh
            - -ec
            - |
              [ "$KAURI_NODE" -lt {{ .Values.founders }} ] || export KAURI_JOIN="${KAURI_JOIN:-{{ join "," $join }}}"
              {{- if $external.type }}
              port={{ eq $external.type "NodePort" | ternary (printf "$$((%d + KAURI_NODE))" (int $external.firstNodePort)) $external.port }}
              KAURI_ADVERTISED_LISTENERS=$KAURI_ADVERTISED_LISTENERS,EXTERNAL://{{ replace "{id}" "${KAURI_NODE}" $external.host }}:$port
              {{- end }}
              exec kauri server
          env:
            - name: KAURI_NODE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- if .Values.shareMachines }}
            - name: KAURI_HOST
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            {{- end }}
            {{- range $key, $value := $settings }}
            - {name: KAURI_{{ upper $key }}, value: {{ quote $value }}}
            {{- end }}
          {{- with .Values.remoteStorage.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: kafka, containerPort: 9092}
            {{- if .Values.unencryptedProtocol }}
            - {name: unencrypted, containerPort: 9093}
            {{- end }}
            {{- if $external.type }}
            - {name: external, containerPort: 9094}
            {{- end }}
            - {name: console, containerPort: 9080}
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
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kauri}
      {{- if .Values.remoteStorage.credentialsSecret }}
            # Unlike variables, a mounted Secret changes while the pod runs.
            - {name: store, mountPath: /etc/kauri-store, readOnly: true}
      {{- end }}
      {{- if not .Values.insecure }}
            - {name: key, mountPath: /etc/kauri, readOnly: true}
      {{- end }}
      {{- if or .Values.remoteStorage.credentialsSecret (not .Values.insecure) }}
      volumes:
      {{- end }}
      {{- with .Values.remoteStorage.credentialsSecret }}
        - name: store
          secret: {secretName: {{ quote . }}, defaultMode: 288}
      {{- end }}
      {{- if not .Values.insecure }}
        - name: key
          # 0440: a node refuses a key that all users can read.
          secret: {secretName: {{ .Values.clusterKeySecret | default $name }}, defaultMode: 288}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
