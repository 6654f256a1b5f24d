"""The audit log: who changed what, and who was denied. See ``docs/reference/history.md#audit-log``.

Each server has two hash-chained files. The file of *writes* derives from the Raft log, so it is the same on all
servers. The file of *events* has what only this server saw.
"""
