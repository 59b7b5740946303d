apiVersion: v1
kind: Service
metadata:
  name: {{ include "slotkeeper.name" . }}
  labels: {{- include "slotkeeper.labels" . | nindent 4 }}
  annotations: {{- toYaml .Values.service.annotations | nindent 4 }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "slotkeeper.selector" . | nindent 4 }}
  ports:
    - {name: https, port: 7373, targetPort: https, appProtocol: https}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "slotkeeper.name" . }}-peers
  labels: {{- include "slotkeeper.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Members must reach each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "slotkeeper.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: 7474, targetPort: peer}
