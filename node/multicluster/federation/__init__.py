"""WAN federation: mTLS links between the servers of several datacenters, and the calls that travel over them.

Every node loads `api`, and every server loads `server`. The other modules are imported only once a link exists or a
request names another datacenter. `node.multicluster.links` has what federation shares with peering.

Links
-----

A *link* carries RPCs over mTLS (ALPN ``lictor-link/1``) between the servers of two clusters, on the RPC port. Each
server connects to every server of every other datacenter, pings it once a second, and sends calls directly to that
datacenter's leader. There is no gossip. All calls share one connection, with flow control (`node.backend.rpc.pacing`)
so that large calls do not delay small ones.

The ``links`` table has one row for each other cluster: its name, cluster ID, servers, node CAs and default policies.
A caller names its datacenter in an ALPN value, and the handshake then trusts only the CAs in that datacenter's row.
So one datacenter cannot impersonate another.

The exception is datacenters that have only the same ``encrypt`` key. They derive the same node CA, so they can
impersonate each other. That derivation must not change: a server that loses its disk, and a cluster that is rebuilt
for a restore, have to derive the key that they had before. Join tokens are bound to the cluster ID.

A datacenter with ``dialable = false`` cannot accept connections. Its servers open a second, *reverse* connection to
each remote server, which sends its calls on that connection instead of dialing.

Membership
----------

To join, two servers prove to each other that they know a secret, as a joining host does, and exchange their
descriptions. From then on, each leader sends its view of the federation over its links whenever the view changes. A
leader thereby introduces the datacenters that it knows to the others, so one join links a new datacenter to all of
them (`membership`).

Nothing orders the changes that two sides made while they were not federated, so the operator decides between them
when they rejoin. A new node CA does not sign until every linked datacenter has stored it, or a week has passed.

Remote calls
------------

``Backend.at("dc2")`` returns a backend for another datacenter, and the usual HTTP handlers run on it
(`node.api.http.server.datacenters`). A client agent sends its calls to its server, which relays them.

- A remote write is never applied locally. The call is wrapped in the method ``remote``, so that no server can
  take it for one of its own.
- A write is applied once. Only the originating node retries, with the same request ID.
- Forwarding cannot loop. A call that arrives over a link runs there or fails. Further calls that it causes carry a
  hop count of at most 3.
- A call can do only what its token allows. A remote call has no node identity. The target resolves the token and
  filters the result (`access`), so a compromised client agent gains nothing by skipping its own checks.
- A read takes one round trip. The calling agent also checks the token, but it keeps the token's permissions in a
  watch instead of fetching them for each read.

Linked servers are trusted further than their callers. They introduce other datacenters, and can call the replication
methods. If they may read the global tokens, they also vouch for their hosts' local tokens
(`node.backend.acl.host_tokens`).

Mesh calls
----------

An agent watches the instances of a remote target through the link, and caches them on disk like local ones. These
queries need no token, because an agent shares one view between all its sidecars.

Each leader follows the other clusters' roots and revocations, and stores them (`node.server.mesh_ca.linked_trust`).
An old root is kept until every linked cluster has acknowledged the new one. ``docs/design/identity.md`` explains how
proxies use the roots.
"""
