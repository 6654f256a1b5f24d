"""The agent process of a host. A *server* holds a Raft replica; a *client* talks to the servers over RPC. Both serve
Consul's HTTP API, run health checks for local services and keep the catalog in sync with them.

`node.processes.sidecar` and `node.processes.kubernetes` are the other long-running processes, which work through an
agent.
"""
