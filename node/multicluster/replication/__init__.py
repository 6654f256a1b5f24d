"""Replication of ACLs, configuration entries and intentions from the primary datacenter.

`service` assembles the parts on a server. `roles`, `diff` and `global_writes` are pure. The operator RPCs are in
`node.backend.protocol.replication_rpcs`.
"""
