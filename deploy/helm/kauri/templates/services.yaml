{{- $name := include "kauri.name" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "kauri.labels" . | nindent 4 }}
spec:
  # Each pod gets its own DNS name, which peers must resolve before the pod is ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "kauri.selector" . | nindent 4 }}
  ports:
    - {name: kafka, port: 9092}
    {{- if .Values.unencryptedProtocol }}
    - {name: unencrypted, port: 9093}
    {{- end }}
    - {name: console, port: 9080}
    - {name: peers, port: 9192}
    - {name: metrics, port: 9644}
{{- with $external := .Values.external }}
{{- range $id := until (int (empty $external.type | ternary 0 $.Values.replicas)) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-external-{{ $id }}
  labels: {{- include "kauri.labels" $ | nindent 4 }}
  annotations: {{ toJson $external.annotations | replace "{id}" (toString $id) }}
spec:
  type: {{ $external.type }}
  externalTrafficPolicy: {{ $external.trafficPolicy }}
  {{- if and $external.sourceRanges (eq $external.type "LoadBalancer") }}
  loadBalancerSourceRanges: {{ toJson $external.sourceRanges }}
  {{- end }}
  # A node serves clients before all its replicas are in sync.
  publishNotReadyAddresses: true
  selector:
    {{- include "kauri.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $id }}
  ports:
    - name: external
      port: {{ $external.port }}
      targetPort: external
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ add $external.firstNodePort $id }}
      {{- end }}
{{- end }}
{{- end }}
