"""How a node reads and writes the cluster's state, whatever its role.

A *backend* (`interface`) runs queries, writes and operator RPCs. Servers and client agents each implement it, from
these parts:

- `protocol` declares what nodes send to each other, and `rpc` transports it.
- `state_reads` runs blocking queries, and keeps *views*: results that follow the state.
- `acl` resolves tokens, and declares the permissions of each query and command.
- `selection` picks the instances and ports for a name, for HTTP, DNS and proxies.
- `fairness` shares the event loop between callers; `overload` ranks them by cost, and applies rate limits.

It may import `node.security` and the groups below it.
"""
