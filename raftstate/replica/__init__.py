"""A replica: one server's Raft core, together with its storage, transport and state machine.

replica       the interface that a server uses to write, read and watch (:mod:`raftstate.replica.replica`)
driver        passes messages, timers and disk syncs between the core and the loop (:mod:`raftstate.replica.driver`)
pump          one pass of the driver. All writes that have arrived share its one append and one sync
pending       a write whose outcome is not known yet (:mod:`raftstate.replica.pending_writes`)
read barrier  waits until the state is as recent as a read requires (:mod:`raftstate.replica.read_barriers`)
watch         a future that a change to a part of the state resolves (:mod:`raftstate.replica.watch`)
backup        a snapshot for the operator, which is restored through the log (:mod:`raftstate.replica.backup`)

The core and the state machine do no I/O, so this package is where they meet the event loop. A replica forwards
nothing: on a follower, a write raises NotLeader, and :mod:`node.server.backend` sends it to the leader.
"""
