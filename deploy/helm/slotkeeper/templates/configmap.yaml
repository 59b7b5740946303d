{{- $name := include "slotkeeper.name" . }}
{{- $members := list }}
{{- range until (int .Values.initialMembers) }}
{{- $members = append $members (printf "%d=%s-%d.%s:7474" (add1 .) $name . (include "slotkeeper.peerDomain" $)) }}
{{- end }}
{{- $members = join "," $members }}
{{- if ne $members (lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "initial-members" $members) }}
{{- fail "initialMembers and clusterDomain identify the group and cannot change; to grow it, set addedMembers" }}
{{- end }}
{{- if regexMatch `(?m)^\s*["']?webhook_url\b` .Values.config }}
{{- fail "config is stored in a ConfigMap and must not contain webhook_url; set webhook.existingSecret" }}
{{- end }}
# Each pod has its own file, because initial members and members that join later need different options.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "slotkeeper.labels" . | nindent 4 }}
data:
  initial-members: {{ $members | quote }}
  {{- range until (int (add .Values.initialMembers .Values.addedMembers)) }}
  {{ $name }}-{{ . }}.toml: |
    {{- if or (ge . (int $.Values.initialMembers)) (has (toString .) (toStrings $.Values.replacedPods)) }}
    join = ["https://{{ include "slotkeeper.apiHost" $ }}:7373"]
    join_ca_file = "/etc/slotkeeper/api/ca.crt"
    join_token_file = "/etc/slotkeeper/secrets/join.token"
    {{- else }}
    member_id = "{{ $name }}-{{ . }}"
    initial_members = "{{ $members }}"
    initial_admin_token_file = "/etc/slotkeeper/secrets/admin.token"
    {{- end }}
    {{- if and $.Values.webhook.existingSecret (not (regexMatch `(?m)^\s*["']?public_url\b` $.Values.config)) }}
    public_url = "https://{{ include "slotkeeper.apiHost" $ }}:7373"
    {{- end }}
    {{- $.Values.config | nindent 4 }}
  {{- end }}
