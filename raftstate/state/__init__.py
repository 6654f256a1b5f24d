"""The pure state machine: tables, commands, queries and snapshots. No clock, no randomness, no I/O.

store      all tables. Only the state machine changes it (:mod:`raftstate.state.store`)
table      immutable rows by key, with their secondary indexes (:mod:`raftstate.state.table`)
command    one change. Its proposer has already chosen all IDs and secrets (:mod:`raftstate.state.commands`)
envelope   a command as it is in the log, with its request ID and its time (:mod:`raftstate.state.envelope`)
step       one command while it is applied: its index, its time and what it has changed (:mod:`raftstate.state.step`)
refusal    the outcome of a rejected command, whose changes are rolled back (:mod:`raftstate.state.refusal`)
query      reads the store, and returns its result with the watch keys that could change it
watch key  names a part of the state, such as ``("service", "web")``. A command *touches* those that it changes
family     related tables, commands and queries, such as those of sessions (:mod:`raftstate.state.families`)

:mod:`raftstate.state.machine` applies one envelope at a time. If it knows the request ID, the write is a retry, and
gets the first attempt's outcome. Otherwise the command's family applies it, and the outcome is stored for retries.

:mod:`raftstate.state.prepared_queries` is a small family to read first.
"""
