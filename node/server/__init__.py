"""The server role: a replica of the cluster's state, RPC for the agents, and the leader's duties.

`node` assembles a server from `components`. Each folder imports only those after it: `rpc` and `migration`,
`acl_management`, `duties`, `keys`, `hosts`, `traffic`, `membership`, `backend`, `mesh_ca`. What a command does to
the state is in `raftstate.state`.

It may import `node.observability` and the groups below it, but not `node.agent`.
"""
