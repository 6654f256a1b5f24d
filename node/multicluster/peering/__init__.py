"""Cluster peering: links between clusters of different owners, over which each reads what the other exports.

Every server loads `server`. The other modules are imported only once a peering exists. `node.multicluster.links` has
what peering shares with federation.

State
-----

Peerings have their own table, instead of rows in ``links``. So a peer may have the name of a datacenter, and code
that walks the federation cannot introduce, list or replicate a peer by mistake. A row holds the peer's *description*:
its datacenter, trust domain, node CAs and addresses. Imported instances are never written to Raft.

Deleting a peering moves its row to a table of tombstones. A tombstone's link serves only heartbeats, which report the
deletion. The peer therefore learns of the deletion over mTLS, and never acts on an unauthenticated TLS alert.

Connections
-----------

A token contains the generating cluster's description and a random secret, of which that cluster stores only a hash.
The other cluster verifies a server against the token's CAs, and then sends the secret with its own description. The
response may get lost, so the same description may repeat this exchange until the link comes up.

Each server of the establishing side opens two connections to each of the peer's addresses. It sends its requests on
one, and serves the peer's requests on the other. An ALPN value names the peering, and the handshake trusts only the
CAs in that peering's row.

A cluster that is restored on new servers, or recovered from a lost quorum, has the original's peerings and CAs but a
new cluster ID. Its peer follows the new ID only if the original is gone. If both are alive, the new one is a *copy*,
and is ignored (`incarnations`). A clone of the servers' disks has the same ID, and is not detected.

What a peer can do
------------------

- It cannot write. Its connection has three methods: heartbeat, query and watch.
- It reads only what is exported, through the queries in `raftstate.state.peer_queries`. The peer's name comes from
  the connection, never from the request.
- It never sees an ACL token. `importing` builds its requests from the query's name and parameters alone.
- It cannot send malformed data. `importing` checks types, sizes, addresses and names. A peer sends instances in one
  shape, from which the shapes of the catalog and health endpoints are derived.
- It cannot overload this cluster. Its connections, calls and bytes are limited, as are the log entries that it can
  cause.

A peer does choose the addresses that the dialing side connects to. The servers send only a TLS handshake there. A
mesh gateway relays connections to those addresses only for its own cluster's servers.
"""
