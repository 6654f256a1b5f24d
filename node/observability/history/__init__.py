"""The history: what each write changed, so that it can be shown and undone.

Each server derives *records* from the Raft log (`capture`), and its `recorder` stores them in an encrypted `archive`.
The archive is divided into `streams`, which share its size. A server copies what it has missed from the others
(`backfill`). `listing` and `undo` read the records, as far as `selection` lets a token. `service` has the RPCs.

A plan finds its write (`writes`), follows each object through the later records (`survey`), and compares it with the
current state (`reversal`).

Recording
---------

Each server observes its state machine, as the audit log does, so all servers get the same records from the same log.
The records are outside the replicated state, so they need no memory, no snapshot format and no feature level.

The event loop only takes references to the immutable rows, or to whole blocks of a deleted tree. A thread encodes,
encrypts and appends them twice a second. If that thread falls 128 MiB behind, or the disk fails, the writes continue,
and the history has a gap.

A manifest lists the files and the index that they cover. It is synced every five seconds, and after a crash, Raft
replays the rest. A server that has skipped a part of the log, or finds a damaged file, copies that range from the
others. So the history outlives all of the original servers, and a query needs only one server.

Soon after a file is complete, the thread lists its names (`name_index`). A listing then skips the files that have
none of the names in its selector, or in its token's rules. The indexes use only space that the records leave free.

Eviction
--------

The records of large deleted trees have half of the space. Thirteen streams share the other half: one for
configuration, one for the catalog with tokens, one for commands with several writes, eight for keys, and two for
objects that change more than 30 times in an hour. A key's stream is chosen by a hash of its top folder. When the
space is full, the largest stream loses its oldest file.

So a stream that is smaller than a thirteenth of that half, about 10 MiB, never loses anything. In the worst case, a
writer of ever new keys evicts the history of its own top folder, and that of one in eight other folders.

Files expire a day at a time, by a `clock` that ignores jumps. The manifest remembers how far each stream was evicted
and how far files have expired, so both appear as gaps.

Undo
----

There is one kind of plan: "these objects, as they were at that point". A plan reverts a set of writes, and returns
each selected object to what it was before the first of them.

- ``undo ID`` reverts the writes of one command. It selects all objects that they have changed, or the named ones.
- ``undo -to`` reverts all writes from that point until the plan was printed. It selects the named objects.

The leader follows each object through the later records. Any write that is not being reverted is a conflict. An undo
names its point in its request IDs, so a later plan skips that undo together with the writes that it has cancelled.
The leader then compares the object with its current row, which also reveals writes that the history lacks. An object
that is already as it was needs no write, so an undo can be repeated.

A time is first turned into an index: that of the last write at or before the time. So the objects return to a state
that has existed, even if the clocks of two leaders have disagreed.

The changes of nodes and checks have no values, so a plan only names them (`leftovers`).

A gap or a restored snapshot after the point is an obstacle. For ``-to``, so is an eviction from any stream that can
hold the selected kind. ``undo ID`` knows its objects, and their rows and tombstones tell when they were last written.
So for that command, an eviction is an obstacle only if a deleted object has no such proof. The undo misses a conflict
in one case: an object other than a key changes more than 30 times in an hour, ends deleted, and all of those later
changes are evicted. ``-to`` refuses to cross a restored snapshot even in part.

The agent checks the whole plan, and then writes it as batches in the order that ``lictor apply`` uses. Each batch is
conditional on its rows' indexes. The agent holds one page of 1,000 keys at a time.

The writes of one command share an *operation* in their request IDs, and are numbered. So are the parts of a large
record. An undo refuses to run if a number is missing. A write's ID is its index, with a hash of its time and
operation.

The importer marks its request IDs. What it creates or updates, and what a migration copies, is the starting point of
those objects: ``why`` does not blame such a write, and no plan goes back beyond it. The mark counts only for a token
with ``operator`` or ``acl`` write permission. Without ACLs any client can set it, so marked writes keep their values
in listings. `imports` has the marker of the first import.

Secrets
-------

Each server encrypts its files with AES-GCM under a random key, which is sealed with the cluster key. A rotation seals
that key again, but does not replace it. ACLs are applied on the server, before anything is counted or limited.

A purge is the write of an internal key, so it has a place in the log. If a server learns from a snapshot that it has
missed a purge, it discards its history, and copies it again. It copies only from servers that have applied its last
purge.
"""
