# The README's echo server in the mesh. docs/tasks/kubernetes.md creates the ConfigMap and applies this file.
apiVersion: v1
kind: ServiceAccount
metadata: {name: echo-server}
---
apiVersion: v1
kind: Service
metadata: {name: echo-server}
spec:
  selector: {app: echo-server}
  ports: [{port: 80, targetPort: 8080}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: echo-server}
spec:
  selector:
    matchLabels: {app: echo-server}
  template:
    metadata:
      labels: {app: echo-server}
      annotations: {consul.hashicorp.com/connect-inject: "true"}
    spec:
      serviceAccountName: echo-server
      terminationGracePeriodSeconds: 5  # the example has no handler for SIGTERM
      containers:
        - name: echo-server
          image: python:3-slim
          command: [python3, /echo/echo_server.py]
          ports: [{containerPort: 8080}]
          readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 2}
          volumeMounts: [{name: echo, mountPath: /echo}]
      volumes: [{name: echo, configMap: {name: echo}}]
