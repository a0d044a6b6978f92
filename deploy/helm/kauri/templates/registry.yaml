{{- if .Values.registry.replicas }}
{{- $name := print (include "kauri.name" .) "-registry" }}
{{- $short := print $name "." .Release.Namespace }}
{{- $hosts := concat (list $name $short (print $short ".svc") (include "kauri.registryDomain" .)) .Values.registry.hosts }}
{{- $image := print .Values.image.repository ":" (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- $bootstrap := print (include "kauri.domain" .) ":9092" | quote }}
{{- $confined := "{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}" }}
{{- /* The Service, the budget and the policy of the nodes must not select these pods. */}}
{{- $selector := dict "app.kubernetes.io/name" "kauri-registry" "app.kubernetes.io/instance" .Release.Name | toJson -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "kauri.labels" . | nindent 4 }}
spec:
  selector: {{ $selector }}
  ports:
    - {name: registry, port: 8081}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "kauri.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $selector }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "kauri.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.registry.replicas }}
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      labels: {{ $selector }}
      annotations: {{ toJson .Values.registry.podAnnotations }}
    spec:
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      {{- with .Values.spreadBy }}
      topologySpreadConstraints:
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $selector }}
      {{- end }}
      {{- if not .Values.insecure }}
      # Only this container gets the cluster key, and it ends before the registry starts.
      initContainers:
        - name: user
          image: {{ $image }}
          command:
            - sh
            - -ec
            - |
              kauri key credentials /run/registry --user kauri-registry --hosts {{ join "," $hosts | squote }}
              kauri user password kauri-registry --new-password-file /run/registry/password --timeout 5m ||
                kauri user add kauri-registry --new-password-file /run/registry/password
              kauri acl allow kauri-registry --operation create,read,write,describe-configs --topic _kauri_schemas
          env:
            - {name: KAURI_BOOTSTRAP, value: {{ $bootstrap }}}
            - {name: KAURI_CLUSTER_KEY, value: /etc/kauri/cluster.key}
          resources: {{ toJson .Values.registry.resources }}
          securityContext: {{ $confined }}
          volumeMounts:
            - {name: key, mountPath: /etc/kauri, readOnly: true}
            - {name: credentials, mountPath: /run/registry}
      {{- end }}
      containers:
        - name: registry
          image: {{ $image }}
          command:
            - kauri
            - registry
            - --listen=0.0.0.0:8081
            - --allow-host={{ join "," $hosts }}
            - --log-format={{ (.Values.settings).log_format | default "human" }}
            {{- if .Values.insecure }}
            - --insecure
            {{- else }}
            - --listen-certificate=/run/registry/certificate.pem
            - --listen-key=/run/registry/key.pem
            - --ca=/run/registry/ca.pem
            - --user=kauri-registry
            - --password-file=/run/registry/password
            {{- end }}
          env:
            - {name: KAURI_BOOTSTRAP, value: {{ $bootstrap }}}
          ports:
            - {name: registry, containerPort: 8081}
          # An outage of the cluster fails neither, so known ids are still served. A restart cures nothing that fails /health.
          {{- range $probe, $path := dict "livenessProbe" "/metrics" "readinessProbe" "/health" }}
          {{ $probe }}:
            httpGet: {path: {{ $path }}, port: registry, scheme: {{ $.Values.insecure | ternary "HTTP" "HTTPS" }}}
            timeoutSeconds: 5
          {{- end }}
          resources: {{ toJson .Values.registry.resources }}
          securityContext: {{ $confined }}
      {{- if not .Values.insecure }}
          volumeMounts:
            - {name: credentials, mountPath: /run/registry, readOnly: true}
      volumes:
        - name: key
          secret: {secretName: {{ .Values.clusterKeySecret | default (include "kauri.name" .) }}, defaultMode: 288}
        - name: credentials
          emptyDir: {medium: Memory}
      {{- end }}
{{- end }}
