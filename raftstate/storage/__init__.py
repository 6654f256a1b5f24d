"""Durable storage for Raft: the journal, the snapshot files, and how both are synced.

journal          the log, the term and the vote on disk (:mod:`raftstate.storage.journal`)
segment          one file of the journal, with checksummed records (:mod:`raftstate.storage.journal_format`)
group            the changes that one sync makes durable. No message that depends on them is sent before that
sync marker      a record that is written after a sync, and so proves that everything before it was durable
high-water mark  a separate file that says how long the journal was (:mod:`raftstate.storage.high_water_mark`)
snapshot         the state at an index, in a file that is published atomically (:mod:`raftstate.storage.snapshots`)
archive          a snapshot in the format of Consul's backups (:mod:`raftstate.storage.archive`)
disk             the file operations, as an interface that tests can make fail (:mod:`raftstate.storage.disk`)

The markers and the mark tell a crash from damage. Suppose that a server starts, and finds an unreadable record. If
neither shows that the record was synced, the server has never acknowledged it, and cuts it off. Otherwise the server
has lost data that the others rely on, and rejects the journal.
"""
