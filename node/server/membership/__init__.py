"""Who the servers are, and how a server becomes one.

At `startup`, a server has its state, or gets it by `bootstrap`, `joining` or `rejoin`. The `directory` knows the
others' addresses, and `autopilot` their health.

It may import `backend` and `mesh_ca`; see `node.server`.
"""
