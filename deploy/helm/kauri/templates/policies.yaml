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
        - {port: 9192}
    - ports:
        - {port: 9080}
        - {port: 9092}
        - {port: 9093}
        - {port: 9094}
        - {port: 9644}
{{- end }}
