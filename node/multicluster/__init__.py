"""Links to other clusters.

- `federation` links the datacenters of one owner, and `replication` copies the primary's global objects to them.
- `peering` links clusters of different owners, which see only what the other exports.
- `links` is what both share: calls, watches and heartbeats.
- `consul_fallback` reaches datacenters that still run Consul.

It may import `node.backend` and the groups below it.
"""
