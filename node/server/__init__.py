"""The server role: a replica of the cluster's state, RPC for the agents, and the leader's duties.

`node` lists a server's subjects. Each has a folder, whose `install` module adds it to the `core`. Apart from those
modules, a folder imports only the folders after it: `rpc` and `migration`, `acl_management`, `duties`, `keys`,
`hosts`, `traffic`, `membership`, `backend`, `mesh_ca`. What a command does to the state is in `raftstate.state`.

It may import `node.observability` and the groups below it, but not `node.agent`.
"""
