# Posts the ready pods of the Service `counter` to the cluster `counter`.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: counter-sync
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: counter-sync
rules:
  # The names of EndpointSlices are generated, so `resourceNames` cannot narrow this rule.
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: counter-sync
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: counter-sync}
subjects:
  - {kind: ServiceAccount, name: counter-sync}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: counter-sync
spec:
  # Two pods could post an old list after a new one.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: counter-sync}
  template:
    metadata:
      labels: {app: counter-sync}
    spec:
      serviceAccountName: counter-sync
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: sync
          # Replace this with an image that has bash, jq, and curl 7.76 or later.
          image: counter-sync
          command:
            - bash
            - -c
            # As process 1, bash ignores SIGTERM unless it has a trap. Only the reply to a failed run is worth logging.
            - |
              trap exit TERM
              while :; do
                reply=$(/run/scripts/sync-from-kubernetes counter http "$CLUSTER_URL") || echo "$reply"
                sleep 2
              done
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: CLUSTER_URL, value: "https://slotkeeper.slotkeeper.svc.cluster.local:7373/v1/clusters/counter"}
            - {name: CURL_CA_BUNDLE, value: /run/slotkeeper/ca.pem}
            - {name: TMPDIR, value: /run/state}
            - name: OPERATOR_TOKEN
              valueFrom: {secretKeyRef: {name: counter-sync, key: token}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: scripts, mountPath: /run/scripts}
            - {name: ca, mountPath: /run/slotkeeper}
            - {name: state, mountPath: /run/state}
      volumes:
        - {name: scripts, configMap: {name: counter-sync, defaultMode: 0555}}
        - {name: ca, configMap: {name: slotkeeper-ca}}
        - {name: state, emptyDir: {}}
