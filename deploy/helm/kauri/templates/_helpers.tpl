{{/* The name of the StatefulSet and of its Service. Kubernetes appends 11 characters to it in a label of at most 63. */}}
{{- define "kauri.name" -}}
{{- contains "kauri" .Release.Name | ternary .Release.Name (print .Release.Name "-kauri") | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The full DNS name of the Service. Each pod has a name below it. */}}
{{- define "kauri.domain" -}}
{{ include "kauri.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "kauri.registryDomain" -}}
{{ include "kauri.name" . }}-registry.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "kauri.registryUrl" -}}
{{ .Values.insecure | ternary "http" "https" }}://{{ include "kauri.registryDomain" . }}:8081
{{- end }}

{{- define "kauri.selector" -}}
app.kubernetes.io/name: kauri
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "kauri.labels" -}}
{{ include "kauri.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}
