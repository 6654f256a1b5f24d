"""A server's part in a live migration from Consul.

`operations` applies the mirror's writes, `worker_job` keeps the leader's worker running, and `handover_deadlines`
cancels an abandoned handover. `scratch` rehearses writes in memory.

It may import `acl_management` and the folders below it; see `node.server`.
"""
