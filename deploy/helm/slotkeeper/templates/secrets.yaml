{{- $name := include "slotkeeper.name" . }}
{{- $namespace := .Release.Namespace }}
{{- if not .Values.adminToken.existingSecret }}
{{- $stored := (lookup "v1" "Secret" $namespace (print $name "-admin")).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-admin
  labels: {{- include "slotkeeper.labels" . | nindent 4 }}
  # The volumes outlive the release, and the group that they hold would not accept a new token.
  annotations: {helm.sh/resource-policy: keep}
data:
  token: {{ $stored.token | default (print "sk_first_" (randAlphaNum 43) | b64enc) }}
{{- end }}

{{- $pods := print "*." (include "slotkeeper.peerDomain" .) }}
{{- $service := list $name (print $name "." $namespace) (print $name "." $namespace ".svc") }}
{{- $api := concat $service (list (include "slotkeeper.apiHost" .) $pods "localhost") .Values.tls.api.extraNames }}
{{- /* Helm's certificates all permit client authentication, so a shared CA would admit the API's as a peer. */}}
{{- range $listener, $hosts := dict "api" $api "peer" (list $pods) }}
{{- if not (get $.Values.tls $listener).existingSecret }}
{{- $caName := printf "%s-%s-ca" $name $listener }}
{{- $ca := "" }}
{{- with (lookup "v1" "Secret" $namespace $caName).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- $ca = genCAWithKey $caName 3650 (genPrivateKey "ecdsa") }}
{{- end }}
{{- /* "ecdsa" means P-256. With Helm's default, RSA, each handshake costs a member much more CPU time. */}}
{{- $key := genPrivateKey "ecdsa" }}
{{- $certificate := genSignedCertWithKey $name nil $hosts (int $.Values.tls.validityDays) $ca $key }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $caName }}
  labels: {{- include "slotkeeper.labels" $ | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  tls.crt: {{ $ca.Cert | b64enc }}
  tls.key: {{ $ca.Key | b64enc }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-{{ $listener }}-tls
  labels: {{- include "slotkeeper.labels" $ | nindent 4 }}
data:
  tls.crt: {{ $certificate.Cert | b64enc }}
  tls.key: {{ $certificate.Key | b64enc }}
  ca.crt: {{ $ca.Cert | b64enc }}
{{- end }}
{{- end }}
