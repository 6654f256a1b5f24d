"""What operators see of the mesh.

- `traffic` sums the calls that proxies report, and predicts the effect of a change on them.
- `diagnosis` turns *evidence* into *findings*, for ``lictor status``, ``lictor why`` and the web UI.
- `audit_log` records each write and denied request in hash-chained files.
- `history` keeps what each write changed, for ``lictor history`` and ``lictor undo``.
- `write_queue` passes the records of those two to the threads that write their files.

It may import `node.multicluster` and the groups below it.
"""
