"""A server's recurring work.

`leader_duties` detects failed agents with `liveness`, and ends expired sessions. `external_checks` assigns the checks
of external nodes to agents. `periodic` runs on every server.

It may import `keys` and the folders below it; see `node.server`.
"""
