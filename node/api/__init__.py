"""An agent's interfaces for users and programs, and the client that Lictor's own commands use.

- `http` is Consul's v1 HTTP API with the web UI, and `dns` its DNS interface.
- `envoy` is the xDS server, which translates a proxy's configuration for Envoy.
- `client` has a typed method for each route. `desired_state` plans the changes of ``lictor apply`` and of an import.

It may import `node.server`, `node.agent` and the groups below them.
"""
