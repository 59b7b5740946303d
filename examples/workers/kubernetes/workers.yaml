# The workers of the example. docs/how-to/worker-lists.md creates the Secrets and ConfigMaps that these files name.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: counter
spec:
  replicas: 3
  selector:
    matchLabels: {app: counter}
  template:
    metadata:
      labels: {app: counter}
    spec:
      automountServiceAccountToken: false
      # After SIGTERM, a worker waits up to 25 s until others have its slots.
      terminationGracePeriodSeconds: 35
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: counter
          # Replace this with your image.
          image: counter
          command: [counter]
          args: ["$(POD_IP):9000"]
          env:
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: SLOTKEEPER_ENDPOINT, value: "https://slotkeeper.slotkeeper.svc.cluster.local:7373"}
            - {name: SLOTKEEPER_CLUSTER, value: counter}
            - {name: SSL_CERT_FILE, value: /run/slotkeeper/ca.pem}
            - name: COUNTER_TOKEN
              valueFrom: {secretKeyRef: {name: counter, key: token}}
            - name: DATABASE_URL
              valueFrom: {secretKeyRef: {name: counter, key: database}}
          ports:
            - {name: http, containerPort: 9000}
          # The controller's probe path `/` fails on every worker while the controllers are down.
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: ca, mountPath: /run/slotkeeper}
      volumes:
        - {name: ca, configMap: {name: slotkeeper-ca}}
---
apiVersion: v1
kind: Service
metadata:
  name: counter
spec:
  # Clients connect to the owner of a key, so the Service only lists the pods.
  clusterIP: None
  # The pods' first family can differ from the default family of Services.
  ipFamilyPolicy: PreferDualStack
  selector: {app: counter}
  ports:
    - {name: http, port: 9000, targetPort: http}
