"""The long-running processes: each builds its parts, handles signals, and stops them in order.

- `startup` is ``lictor agent``: it enrolls the host, and starts a server or a client with the services for its host.
- `sidecar` is the process around a proxy: a sidecar, a gateway, a shared proxy or Envoy.
- `kubernetes` has the injector, catalog sync, and the agent and sidecar of a pod. Only its own commands load it.

It may import every other group of `node`.
"""
