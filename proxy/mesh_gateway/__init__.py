"""The parts of a mesh gateway, which relays TLS connections between clusters without terminating them.

The sidecar's side is in `proxy.clusters.gateway_dialer`.

Routing
-------

A gateway routes by the SNI ``<route>.<cluster>.gw.<caller>``, in which each part is a hash
(`raftstate.model.rows.mesh_gateway`). A Lictor sidecar names one instance, so load balancing, retries and the check
of the instance's certificate work as they do locally. Envoy identifies endpoints by address, and all instances behind
a gateway have the same one. So Envoy names a service or subset, and the remote gateway chooses the instance.

A gateway cannot send GOAWAY on sessions that it cannot read. Sidecars instead replace a session when a gateway on its
path leaves the catalog or turns critical, and also every four minutes.

Silent paths
------------

A gateway, or the network behind it, may drop packets silently. `proxy.mux.watchdog` then reports the session, and
`proxy.clusters.reconnector` opens a second one in the background, usually through another gateway. Balancers avoid
the instance only if that does not succeed quickly. New calls typically fail for two to three seconds, and then go to
another gateway or to the failover target.

Envoy gets no TCP user timeout or HTTP/2 keepalive for this, because a short one would also close a slow peer's calls.

Reverse dialing
---------------

Each gateway behind NAT holds a *control connection* to every gateway of the other cluster. For each incoming call, it
receives a ticket on that connection, and dials back with the ticket.

A ticket is valid once, and anyone who intercepts it receives only a ClientHello. A control connection is accepted
only from a registered gateway of a linked cluster. The gateway behind NAT relays a dialed-back connection only to its
own cluster.
"""
