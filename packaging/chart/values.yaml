# `lictor kubernetes setup` prints these two.
cluster: ""
namespaces: []

# Built from packaging/Containerfile. Give each build a tag of its own.
image: ""
# For Lictor's own pods. An injected pod uses its own imagePullSecrets.
imagePullSecrets: []

agent:
  # On each node: the agent's state, and its socket.
  hostDir: /var/lib/lictor-kubernetes
  # HOST:PORT of servers, if all those in the join token have changed.
  servers: []
  # Settings of cluster.toml as KEY=VALUE, such as log.json=true.
  settings: []
  # By default, an agent runs on every Linux node.
  tolerations: [{operator: Exists}]
  priorityClassName: ""
  resources: {requests: {cpu: 50m, memory: 128Mi}}

injector:
  # Set to false for catalog sync alone.
  enabled: true
  replicas: 2
  resources: {requests: {cpu: 10m, memory: 96Mi}}
  sidecarResources: {requests: {cpu: 20m, memory: 96Mi}}
  # If true, sidecars serve /metrics on port 20200 of their pods, without authentication.
  sidecarMetrics: false

sync:
  replicas: 2
  resources: {requests: {cpu: 20m, memory: 128Mi}}
  # If false, only Services with the annotation consul.hashicorp.com/service-sync are synced to the catalog.
  default: true
  # Set to false if hosts cannot reach pods. Services of type ClusterIP are then skipped.
  podAddresses: true
  # Appends -NAMESPACE to the names of synced Services.
  namespaceSuffix: false
  # The catalog's services with this tag get a Service. "*" selects all, and "" none.
  exportTag: kubernetes
  # The namespace of those Services, which must exist. Default: the release's.
  exportNamespace: ""
