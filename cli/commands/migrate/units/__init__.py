"""The migration of hosts on which systemd runs Consul, to the package's units. See `node.migration` for the design.

Servers beside Consul's
-----------------------

``lictor migrate start`` gives Lictor's server the name of the Consul server on its host, so that ACL rules and
sessions stay valid after the handover. Until then, the server has no services, and opens only its RPC and join ports
and the host socket. The copy of Consul's node gets another name. That copy outlasts the handover, so that its
services stay discoverable while the servers restart.

Holding connections
-------------------

While a client's sidecars are swapped, nftables drops the SYNs to their upstream ports, and TCP retransmits them.
TCP's backoff can double the wait, so the swap does only what calls need. The units are prepared before it, Consul is
killed as soon as its node has left the catalog, and the agent and the sidecars start together.

A listening socket could not replace these rules. It can be bound only after the old proxy has exited, so it does not
protect the calls before that. Also, Envoy and Consul's proxy cannot inherit it, so going back would reset the
connections that it has queued.
"""
