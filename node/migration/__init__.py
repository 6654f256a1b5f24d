"""Moving from Consul to Lictor: a one-time import, or a live migration.

`importing` copies Consul's data. In a live migration, the *mirror* repeats that while Consul owns the data, until the
*handover* makes Lictor the owner. The leader's `worker` runs `mirror` and `leader_handover`. On every agent, `switch`
loads `forwarder`, and `adoption` takes over the registrations of Consul's agent. `units` replaces Consul's systemd
units.

The rule is that Consul owns all shared data until one Raft entry makes Lictor the owner. Each side owns the nodes of
its own agents. `raftstate.state.migration` stores the phase, the copies, and the data that is staged for the
handover. In `node.server.migration`, one job of the leader keeps the worker running, and another cancels an abandoned
handover.

Agents learn of a migration from the trust bundle, which they already watch. Without a migration, they run no extra
job or subscription, and do not load the forwarder.

This package may import `node.api` and the groups below it.

The check
---------

`rehearsal` runs the mirror's code against the HTTP API of a state machine in memory, with the leader's validation and
the cluster's feature level. It then loads the keys and sessions. It reads them through Consul's API, because a
snapshot would contain the key of Consul's CA. It does not rehearse the cross-signing or the writes to Consul. Nor
does it fetch the keys of identity providers, which only the servers need to reach.

Trust
-----

Both sides use one trust domain. Lictor stores Consul's roots as inactive roots, and its leaf certificates carry
Lictor's root as cross-signed by Consul. Consul's CA is not changed. If it rotates, the mirror cross-signs again.

The handover removes Consul's roots from the trust bundle, because their keys remain on Consul's disks. The
cross-signed certificate stays in the chains of agents' APIs and of gateways. Each rotation extends that chain, until
the operator retires Consul's root.

The mirror
----------

The worker is a child process of the leader, so that parsing catalogs and snapshots does not delay Raft. It is killed
when leadership is lost. It calls the leader's HTTP API over socket pairs, with the operator's token. That token and
Consul's are in the replicated state, encrypted with the cluster key, until the migration ends or a backup is
restored. Below feature level 5, the commands run the same code themselves.

One thread copies the catalog both ways. Another copies ACLs, intentions, entries and prepared queries to Lictor. Both
compare full states, so a restart misses no deletion. They report each round to Lictor's leader, which accepts one
mirror at a time. A change is certain to be copied once two more rounds have ended. Reads reuse their connections.
Each write opens a new one, because its outcome would be unknown if an idle connection had been closed.

The copy of a node has its host's name, so that ACL rules apply. It has no node ID, so that an agent can replace it.
Its ``serfHealth`` is renamed to ``consul:serfHealth`` or ``lictor:serfHealth``. A session that is forwarded to Consul
depends on ``lictor:serfHealth``.

One owner
---------

Until the migration ends, Lictor's servers reject all reads and writes of keys, and all writes of sessions. So an
agent that has missed the start of the migration fails, instead of granting a second lock.

After Consul has responded to a forwarded request, the agent reads the phase from Lictor's leader. It passes the
response on only if the migration is not frozen. The handover's snapshot is taken after the freeze, so it has every
acknowledged write. No agent has to confirm the freeze, so a partitioned agent cannot block it::

    phase     agents                             the worker
    running   forward                            stages the keys of a first snapshot
    draining  hold new requests                  waits a second for those in flight
    frozen    acknowledge only session renewals  stages changes, sessions and lock delays; waits for the mirror
    loaded    hold everything                    waits for the command to stop Consul, and ends the migration

A server must not run shell commands that it receives through its API. So it is ``lictor migrate finish`` that has
Consul stopped. The command first records that it is about to do so. That write and a cancellation are both
check-and-set on the handover's stage, so only one of them succeeds.

Before that write, any deadline or a new leader may cancel the handover. After it, Lictor may have the only copy of
the data, so the worker decides by what it sees of Consul (`conclusion`). A cancellation discards the staged data in
the same entry that resumes forwarding. Later commands of the cancelled attempt are rejected.

Keys and sessions keep their IDs and indexes, and Lictor's index is raised above Consul's, so blocking queries and
check-and-set continue. The catalog's rows keep Lictor's own indexes, which can be below those of the same rows in
Consul. TTLs restart. Consul does not reveal how long a lock delay has left, so a delay restarts at 60 seconds.

Nothing can fence a client that writes to Consul's servers directly. The worker watches every server from the snapshot
until that server stops, and cancels the handover if anything changes. It can miss a write in a server's last instant,
or while Lictor changes its leader.
"""
