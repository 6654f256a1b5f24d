"""What users write: a node's settings, the definitions of services and checks, and JSON.

`settings` declares each *setting* once, and `resolve` merges the *sources* by rank: ``cluster.toml``, flags, and
Consul's files, which `consul` translates. `definitions` has services and checks, `input` parses JSON as Consul does,
and `auto_join` looks up the addresses in ``retry_join``. Configuration entries are in `raftstate.entries`.

It may import only `node.host` of the groups.
"""
