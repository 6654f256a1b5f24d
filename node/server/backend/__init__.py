"""A server's implementation of the backend: its reads, its writes and its operator RPCs.

`writes` passes a command through `admission` and the `feature_level`, seals its secrets, and submits it.
`leader_route` takes it to the leader, over the connections in `peers`.

It may import only `mesh_ca` of `node.server`.
"""
