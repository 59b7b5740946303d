# See docs/how-to/kubernetes.md.

image:
  # Required. No image is published yet; build one from deploy/docker/Dockerfile.
  repository: ""
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Number of members that create the group. This value and clusterDomain cannot change after the installation.
initialMembers: 3
clusterDomain: cluster.local
# Number of additional pods. Each joins the group with a token from `slotkeeper member add`.
addedMembers: 0
# Ordinals of initial pods that lost their volume and joined again as new members.
replacedPods: []

adminToken:
  # A Secret whose key `token` holds `sk_first_` and at least 32 letters or digits. Generated if empty.
  existingSecret: ""

# An existing Secret needs the keys tls.crt, tls.key and ca.crt. Without one, the chart creates a CA once and issues a
# new certificate at every `helm upgrade`.
tls:
  validityDays: 365
  api:
    existingSecret: ""
    # Additional DNS names for the generated certificate.
    extraNames: []
  peer:
    existingSecret: ""

webhook:
  # A Secret with the keys `url` and `secret`. Setting it enables notifications.
  existingSecret: ""

# TOML text for the configuration file of every member, such as public_url or a [redis] table.
config: ""
# Names of Secrets to mount. Each key becomes the file /etc/slotkeeper/secrets/KEY.
extraSecrets: []
extraEnv: []
logFormat: json
# Use "[::]" in an IPv6 cluster.
listenHost: 0.0.0.0

service:
  type: ClusterIP
  annotations: {}

networkPolicy:
  # Opens the peer port only to the group's pods, and the API port to everyone, even if another policy restricts it.
  enabled: false

persistence:
  size: 8Gi
  # Empty selects the default class. Every write waits for the disk, so use SSDs.
  storageClass: ""

serviceMonitor:
  # A Secret whose key `token` holds a viewer token. Setting it creates a ServiceMonitor for the Prometheus Operator.
  tokenSecret: ""
  labels: {}

resources:
  requests: {cpu: 250m, memory: 512Mi}

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# Replaces the default, which prefers a different node and zone for each member.
affinity: {}
