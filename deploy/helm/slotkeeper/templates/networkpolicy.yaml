{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "slotkeeper.name" . }}
  labels: {{- include "slotkeeper.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "slotkeeper.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # A policy closes every port that it does not list.
    - ports: [{port: 7373}]
    - ports: [{port: 7474}]
      from:
        - podSelector:
            matchLabels: {{- include "slotkeeper.selector" . | nindent 14 }}
{{- end }}
