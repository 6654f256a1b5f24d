"""The Raft core, without I/O: it consumes messages and ticks, and produces what to persist, send and apply.

core        one server's Raft state and its interface (:mod:`raftstate.raft.core`); :mod:`raftstate.replica` drives it
guard       code that drops, trims or delays a message that pysyncobj would mishandle. pysyncobj makes the decisions
            (:mod:`raftstate.raft.pysyncobj_adapter`)
term        a numbered period with at most one leader, which a majority elects (:mod:`raftstate.raft.election`)
pre-vote    a trial election that changes no term, so that a server that was cut off deposes nobody
stickiness  a voter's promise to support no other candidate for one election timeout after it has heard from a leader
entry       one command in the log. It is committed once a majority has synced it (:mod:`raftstate.raft.replication`),
            and then applied (:mod:`raftstate.raft.follower`)
progress    what the leader knows of one follower's log, and what is in flight to it (:mod:`raftstate.raft.progress`)
probe       the one append that is in flight while the leader does not know where the logs match
check       an empty message behind the data in flight. Only a rejection makes the leader send data again
snapshot    the state at an index, sent in chunks if the entries are gone (:mod:`raftstate.raft.install_snapshot`)
round       a number in heartbeats that followers echo. A majority's echo confirms reads (:mod:`raftstate.raft.reads`)
lease       the time after a round in which stickiness rules out another leader, so that reads need no new round
learner     a member that gets the log but has no vote, until it has caught up (:mod:`raftstate.raft.membership`)
stall       a server runs, but its event loop is held. Its notices postpone timeouts (:mod:`raftstate.raft.stalls`)
restore     a backup that replaces the state on all servers, as a series of entries (:mod:`raftstate.raft.restore`)

The rules follow the Raft paper and Ongaro's thesis, and the flow control follows etcd's. The reasons are in
``docs/design/raft.md``.
"""
