apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "slotkeeper.name" . }}
  labels: {{- include "slotkeeper.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "slotkeeper.selector" . | nindent 6 }}
