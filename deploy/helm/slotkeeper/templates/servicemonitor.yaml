{{- if .Values.serviceMonitor.tokenSecret }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "slotkeeper.name" . }}
  labels: {{- merge (include "slotkeeper.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "slotkeeper.selector" . | nindent 6 }}
  endpoints:
    - port: https
      scheme: https
      authorization:
        credentials: {name: {{ .Values.serviceMonitor.tokenSecret }}, key: token}
      tlsConfig:
        serverName: {{ include "slotkeeper.apiHost" . }}
        ca:
          secret: {name: {{ include "slotkeeper.apiSecret" . }}, key: ca.crt}
{{- end }}
