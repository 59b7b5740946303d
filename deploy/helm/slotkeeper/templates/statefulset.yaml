{{- $name := include "slotkeeper.name" . }}
{{- $repository := required "set image.repository to your slotkeeper image" .Values.image.repository }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "slotkeeper.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ add .Values.initialMembers .Values.addedMembers }}
  # No member becomes ready until a majority has started.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "slotkeeper.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "slotkeeper.labels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        # Membership is not part of the checksum: replacing one member must not restart the others.
        checksum/config: {{ sha256sum .Values.config | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "priorityClassName" "tolerations" }}
      {{- with $value }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}{{ toYaml . | nindent 8 }}{{ else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: {{- include "slotkeeper.selector" $ | nindent 20 }}
            {{- end }}
        {{- end }}
      containers:
        - name: slotkeeper
          image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - --config=/etc/slotkeeper/config/$(POD_NAME).toml
            # The volume's root belongs to the root user, so the controller cannot make it private.
            - --data-dir=/var/lib/slotkeeper/data
            - --listen={{ .Values.listenHost }}:7373
            - --peer-listen={{ .Values.listenHost }}:7474
            - --tls-cert-file=/etc/slotkeeper/api/tls.crt
            - --tls-key-file=/etc/slotkeeper/api/tls.key
            - --peer-tls-cert-file=/etc/slotkeeper/peer/tls.crt
            - --peer-tls-key-file=/etc/slotkeeper/peer/tls.key
            - --peer-tls-ca-file=/etc/slotkeeper/peer/ca.crt
            # The pods share one certificate. Other certificates from the same CA are not peers.
            - --peer-tls-allowed-names=$(POD_NAME).{{ include "slotkeeper.peerDomain" . }}
            - --log-format={{ .Values.logFormat }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- with .Values.webhook.existingSecret }}
            - name: SLOTKEEPER_WEBHOOK_URL
              valueFrom:
                secretKeyRef: {name: {{ . }}, key: url}
            - {name: SLOTKEEPER_WEBHOOK_SECRET_FILE, value: /etc/slotkeeper/secrets/webhook.secret}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: https, containerPort: 7373}
            - {name: peer, containerPort: 7474}
          startupProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            timeoutSeconds: 5
            failureThreshold: 6
          # Without a quorum, members stay in the Service and continue to serve the topology.
          readinessProbe:
            httpGet: {path: /readyz/read, port: https, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml .Values.resources | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/slotkeeper}
            - {name: tmp, mountPath: /tmp}
            {{- range list "config" "api" "peer" "secrets" }}
            - {name: {{ . }}, mountPath: /etc/slotkeeper/{{ . }}, readOnly: true}
            {{- end }}
      # The controller refuses world-readable secrets, and the default mode is 0644.
      volumes:
        - name: tmp
          emptyDir: {}
        - name: config
          configMap: {name: {{ $name }}}
        - name: api
          secret:
            secretName: {{ include "slotkeeper.apiSecret" . }}
            defaultMode: 0440
        - name: peer
          secret:
            secretName: {{ .Values.tls.peer.existingSecret | default (print $name "-peer-tls") }}
            defaultMode: 0440
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ include "slotkeeper.tokenSecret" . }}
                  items: [{key: token, path: admin.token}]
              - secret: {name: {{ $name }}-join, optional: true}
              {{- with .Values.webhook.existingSecret }}
              - secret:
                  name: {{ . }}
                  items: [{key: secret, path: webhook.secret}]
              {{- end }}
              {{- range .Values.extraSecrets }}
              - secret: {name: {{ . }}}
              {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
