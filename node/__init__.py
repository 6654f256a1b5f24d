"""The long-running processes, and all that they are made of.

A *node* is the agent process of a host. A *server* holds a Raft replica, and a *client* talks to the servers over
RPC. Both serve Consul's HTTP API and DNS, run health checks for local services, and keep the catalog in sync with
them.

Each group imports only those after it: `processes`, `migration`, `api`, `server` and `agent` (which are independent),
`observability`, `multicluster`, `backend`, `security`, `config`, `host`. All may import the modules beside this file,
`proxy` and `raftstate`. See docs/architecture.md.
"""
