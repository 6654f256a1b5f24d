"""Replication of ACLs, configuration entries and intentions from the primary datacenter.

`service` assembles the parts on a server. `roles`, `diff` and `global_writes` are pure. The operator RPCs are in
`node.backend.protocol.replication_rpcs`.

- A secondary long-polls for changes, so the cost of a change does not depend on the size of the state. On every new
  connection, it compares all objects by their digests, because the primary's disks may have been rolled back. That
  comparison is not applied atomically, so deletions come first.
- The state machine keeps a secondary's copy read-only: it undoes any change to a global object that does not come
  from replication. That is why a handover loses no write. Once the old primary has committed its new role, it accepts
  no further writes.
- A promotion is not decided by consensus. Leaders exchange the primary's name and epoch every second, and the higher
  epoch wins. So two primaries can exist during a partition. When the partition ends, the one with the lower epoch
  records its overwritten changes in a replicated table.
- A secondary identifies its source by the cluster ID, so a primary that was rebuilt empty does not erase the copies.
"""
