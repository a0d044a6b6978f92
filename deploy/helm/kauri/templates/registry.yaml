{{- if .Values.registry.replicas }}
{{- $name := print (include "kauri.name" .) "-registry" }}
{{- $short := print $name "." .Release.Namespace }}
{{- $hosts := concat (list $name $short (print $short ".svc") (include "kauri.registryDomain" .)) .Values.registry.hosts }}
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
      containers:
        - name: registry
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          command:
            - kauri
            - registry
            - --listen=0.0.0.0:8081
            - --allow-host={{ join "," $hosts }}
            - {{ .Values.insecure | ternary "--insecure" "--listen-tls" }}
          env:
            - {name: KAURI_BOOTSTRAP, value: "{{ include "kauri.domain" . }}:9092"}
            {{- if not .Values.insecure }}
            - {name: KAURI_CLUSTER_KEY, value: /etc/kauri/cluster.key}
            {{- end }}
          ports:
            - {name: registry, containerPort: 8081}
          # /health does not depend on the cluster, so known ids are still served while that is down.
          {{- range list "livenessProbe" "readinessProbe" }}
          {{ . }}:
            httpGet: {path: /health, port: registry, scheme: {{ $.Values.insecure | ternary "HTTP" "HTTPS" }}}
            timeoutSeconds: 5
          {{- end }}
          resources: {{ toJson .Values.registry.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      {{- if not .Values.insecure }}
          volumeMounts:
            - {name: key, mountPath: /etc/kauri, readOnly: true}
      volumes:
        - name: key
          secret: {secretName: {{ .Values.clusterKeySecret | default (include "kauri.name" .) }}, defaultMode: 288}
      {{- end }}
{{- end }}
