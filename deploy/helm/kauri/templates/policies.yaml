apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kauri.name" . }}
  labels: {{- include "kauri.labels" . | nindent 4 }}
spec:
  # Two of a partition's three replicas are a majority.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kauri.selector" . | nindent 6 }}
{{- if .Values.networkPolicy }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "kauri.name" . }}
  labels: {{- include "kauri.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "kauri.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "kauri.selector" . | nindent 14 }}
      ports:
        - {port: 9080}
        - {port: 9192}
        - {port: 9644}
    {{- range $port, $from := dict "9080" .Values.consoleFrom "9644" .Values.metricsFrom }}
    {{- /* An empty `from` would admit everybody. */}}
    {{- if $from }}
    - from: {{ toJson $from }}
      ports:
        - {port: {{ $port }}}
    {{- end }}
    {{- end }}
    - ports:
        - {port: 9092}
        - {port: 9093}
    - ports:
        - {port: 9094}
      {{- if and .Values.external.sourceRanges (eq .Values.external.type "NodePort") }}
      from:
        {{- range .Values.external.sourceRanges }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
      {{- end }}
{{- end }}
