{{/* Kubernetes cannot create the pods of a StatefulSet whose name exceeds 52 characters. */}}
{{- define "slotkeeper.name" -}}
{{- $name := contains "slotkeeper" .Release.Name | ternary .Release.Name (print .Release.Name "-slotkeeper") -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "slotkeeper.selector" -}}
app.kubernetes.io/name: slotkeeper
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "slotkeeper.labels" -}}
{{ include "slotkeeper.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "slotkeeper.apiHost" -}}
{{ include "slotkeeper.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "slotkeeper.peerDomain" -}}
{{ include "slotkeeper.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "slotkeeper.tokenSecret" -}}
{{ .Values.adminToken.existingSecret | default (print (include "slotkeeper.name" .) "-admin") }}
{{- end }}

{{- define "slotkeeper.apiSecret" -}}
{{ .Values.tls.api.existingSecret | default (print (include "slotkeeper.name" .) "-api-tls") }}
{{- end }}
