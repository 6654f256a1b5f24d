# The README's echo client, as a Job. docs/tasks/kubernetes.md creates the ConfigMap and applies this file.
apiVersion: v1
kind: ServiceAccount
metadata: {name: echo-client}
---
apiVersion: batch/v1
kind: Job
metadata: {name: echo-client}
spec:
  template:
    metadata:
      annotations: {consul.hashicorp.com/connect-inject: "true"}
    spec:
      serviceAccountName: echo-client
      restartPolicy: OnFailure
      containers:
        - name: echo-client
          image: python:3-slim
          command: [python3, /echo/echo_client.py]
          env: [{name: BACKEND_ADDR, value: "echo-server.service.consul:8080"}]
          volumeMounts: [{name: echo, mountPath: /echo}]
      volumes: [{name: echo, configMap: {name: echo}}]
