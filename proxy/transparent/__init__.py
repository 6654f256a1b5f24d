"""Transparent proxy for one app: a network namespace whose only connection to the outside is the sidecar.

Firewall rules redirect the app's TCP connections to one listener (`proxy.listeners.transparent`), which routes each
by its original destination (``SO_ORIGINAL_DST``). Here, a *namespace keeper* process loads the rules, and hands the
namespace's sockets to the sidecar. With ``redirect-traffic`` (`proxy.redirect`), the rules are in the host's own
network, and the sidecar binds ``OutboundListenerPort`` on loopback.

Routing
-------

The first of these that matches the original destination decides:

- A service's virtual or manual address, or its tagged address ``virtual``, at any port: that service's upstream.
- The IP address and port of a ``Destination``, or of an instance with ``DialedDirectly``: its upstream.
- One of the above that several services or instances claim: the connection is closed.
- A ClusterIP and port: an upstream with only the pods that the Service selects.
- An alias (see `proxy.dns`), at any port: the upstream of that instance or remote service.
- Loopback, at a port in ``-pass``: relayed.
- Another virtual address, loopback, the agent's API, or the listener itself: reset.
- An address or hostname of a service that the ACL token may not read: reset.
- An address whose hostname and port match a ``Destination``: that service's upstream.
- Anything else: relayed and counted, or reset with ``MeshDestinationsOnly``.

An app can put any name in its SNI. That only selects an external service: the gateway enforces the intention, and
connects to the address that it has resolved itself.

A listener cannot refuse a connection after the kernel has completed its handshake. `proxy.listeners.handshakes`
therefore holds the SYN until the sidecar has probed the destination.

On-demand upstreams
-------------------

Consul sends a transparent proxy every service that its intentions allow, possibly the whole catalog. Lictor sends
only the table of virtual addresses (`raftstate.state.virtual_addresses`), filtered by the sidecar's ACL token. For
the services that the token may not read, the sidecar gets digests of their names and addresses. So it can block calls
to them, but cannot list them.

The first connection to a service waits, for up to 10 s, while the sidecar asks its agent for the upstream
``NAME.virtual``. Outages affect this as follows:

- If the agent is down, the resolver and the upstreams keep working. An upstream that the sidecar had dropped returns
  with its last endpoints after 1 s.
- If the sidecar reloads or restarts, its first configuration includes its upstreams, even without servers, because
  the agent caches the list.
- If no server is reachable, a service that this sidecar has never called is unavailable, unless the agent already
  watches it.

Stale endpoints are safe to use, because the peer's certificate is verified and the destination enforces intentions.
"""
