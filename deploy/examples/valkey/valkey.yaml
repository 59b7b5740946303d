# A Valkey cluster whose pods ask slotkeeper before they stop. See docs/how-to/kubernetes.md.
apiVersion: v1
kind: ConfigMap
metadata: {name: valkey-hooks, namespace: valkey}
data:
  maintenance: |
    # Runs `slotkeeper maintenance ARGS...` for this pod's node. Succeeds if the pod is not part of the cluster.
    set -eu
    not_found=5
    id=$(valkey-cli -e cluster myid) || id=
    # A pod that lost its volume has a new ID, so only its address leads to the recorded node.
    for node in $id "$POD_HOST:6379"; do
      status=0
      # The lock keeps a startup probe that is still running from ending the maintenance that preStop begins.
      flock /tools/lock /tools/slotkeeper maintenance "$@" --node "$node" || status=$?
      [ $status = $not_found ] || exit $status
    done
  ready: |
    # Does not ask the controllers, so that their outage does not affect running pods.
    set -eu
    info=$(valkey-cli -e info persistence replication)
    echo "$info" | grep -q '^loading:0'
    echo "$info" | grep -qE '^(role:master|master_link_status:up)'
---
apiVersion: v1
kind: Service
metadata: {name: valkey, namespace: valkey}
spec:
  clusterIP: None
  # The controllers must reach a pod before it can become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: valkey}
  ports:
    - {name: valkey, port: 6379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: valkey, namespace: valkey}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: valkey}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: valkey, namespace: valkey}
spec:
  serviceName: valkey
  replicas: 6
  # A replica is not ready without its primary, which may have a higher ordinal. Updates still go one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: valkey}
  template:
    metadata:
      labels: {app.kubernetes.io/name: valkey}
    spec:
      # After this time, the kubelet stops the server even if the maintenance has not been granted.
      terminationGracePeriodSeconds: 600
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      # slotkeeper sees each pod as a host of its own, so it cannot tell whether two pods share a machine.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: valkey}
      initContainers:
        # A hook delays SIGTERM only for its own container, so the CLI must run next to the server.
        - name: copy-slotkeeper
          image: slotkeeper:0.3.0
          command: [cp, /usr/local/bin/slotkeeper, /tools/]
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tools, mountPath: /tools}
      containers:
        - name: valkey
          # The CLI needs glibc, so the Alpine variant does not work.
          image: valkey/valkey:9.1.0
          command: [valkey-server]
          args: [
            --dir, /data,
            --appendonly, "yes",
            --requirepass, $(VALKEYCLI_AUTH),
            --primaryauth, $(VALKEYCLI_AUTH),
            --cluster-enabled, "yes",
            --cluster-allow-replica-migration, "no",
            # A new pod has a new IP address. Its peers learn that address, and clients use the name, which stays.
            --cluster-announce-ip, $(POD_IP),
            --cluster-announce-hostname, $(POD_HOST),
            --cluster-preferred-endpoint-type, hostname,
          ]
          env:
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: POD_HOST, value: $(POD_NAME).valkey.valkey.svc.cluster.local}
            - name: VALKEYCLI_AUTH
              valueFrom:
                secretKeyRef: {name: valkey, key: password}
            - {name: SLOTKEEPER_ENDPOINT, value: "https://slotkeeper.slotkeeper.svc.cluster.local:7373"}
            - {name: SLOTKEEPER_CLUSTER, value: valkey}
            - {name: SLOTKEEPER_CACERT, value: /secrets/ca.crt}
            - {name: SLOTKEEPER_TOKEN_FILE, value: /secrets/token}
          ports:
            - {name: valkey, containerPort: 6379}
            - {name: bus, containerPort: 16379}
          lifecycle:
            preStop:
              exec:
                # The kubelet stops the server as soon as this hook exits, even with an error.
                command: [sh, -c, "until sh /hooks/maintenance begin --wait; do sleep 1; done"]
          # Unlike a readiness probe, this probe does not run again when the pod stops.
          startupProbe:
            exec:
              command: [sh, /hooks/maintenance, end, --wait=5s]
            periodSeconds: 2
            timeoutSeconds: 90
            # A restart would not help a server that is still synchronizing.
            failureThreshold: 1000000
          readinessProbe:
            exec:
              command: [sh, /hooks/ready]
            periodSeconds: 2
            timeoutSeconds: 5
          securityContext: *restricted
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tools, mountPath: /tools}
            - {name: hooks, mountPath: /hooks, readOnly: true}
            - {name: secrets, mountPath: /secrets, readOnly: true}
      volumes:
        - name: tools
          emptyDir: {}
        - name: hooks
          configMap: {name: valkey-hooks}
        - name: secrets
          secret: {secretName: valkey, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 8Gi}
