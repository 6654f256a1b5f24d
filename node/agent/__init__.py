"""What a node does for its own host, whatever its role; and a client agent's connection to the servers.

- `registrations` adds services and checks to the `local` state, `checks` runs them, and `sync` keeps the catalog
  equal to it (*anti-entropy*).
- `streams` serves each proxy's *configuration stream*, whose content `proxy_config` builds.
- `servers` is the client role: the backend that reaches a server over RPC.

It may import `node.observability` and the groups below it, but not `node.server`.
"""
