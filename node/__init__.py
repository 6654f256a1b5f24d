"""The long-running processes, and all that they are made of.

node     the agent process of one host. It serves the HTTP API and DNS (:mod:`node.api`)
server   a node that holds a Raft replica. One server is the *leader*, which orders all writes (:mod:`node.server`)
client   a node that holds no replica, and reaches a server over RPC (:mod:`node.agent.servers`)
backend  the interface through which everything reads and writes the state, in either role (:mod:`node.backend`)
view     a query's result that follows the state, shared by all who watch it (:mod:`node.backend.state_reads`)
agent    the part of every node that looks after its own host's services, checks and proxies (:mod:`node.agent`)
job      background work that must keep running, and is supervised (:mod:`node.jobs`)

For example, an instance of ``api`` fails its health check:

1. The agent on its host has run the check, and writes the new status through its backend.
2. The leader replicates the write, and each server applies it.
3. On the hosts that call ``api``, the views of its instances change. DNS stops listing the instance, and each agent
   tells its sidecars.

Each group imports only those after it: `processes`, `migration`, `api`, `server` and `agent` (which are independent),
`observability`, `multicluster`, `backend`, `security`, `config`, `host`. All may import the modules beside this file,
`proxy` and `raftstate`. See docs/architecture.md.
"""
