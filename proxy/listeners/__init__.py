"""Listeners accept connections, find out who the client is, and pass each connection on.

local        plaintext from the app, with one port for each upstream (:mod:`proxy.listeners.local`)
transparent  the app's redirected connections, routed by their original address (:mod:`proxy.listeners.transparent`)
mesh         mTLS from other proxies. :mod:`proxy.admission` decides about their calls (:mod:`proxy.listeners.mesh`)
ingress      clients outside the mesh, at a gateway (:mod:`proxy.listeners.ingress`)
exposed      plaintext requests for single paths, such as a health check's (:mod:`proxy.listeners.exposed`)

Local, transparent and ingress listeners pass a connection to an *upstream* (:mod:`proxy.listeners.upstream`), which
has the filters, the router and the cluster for it.

A *port* is a listening socket (:mod:`proxy.listeners.port`). It outlives its listener, so that a change of the
configuration refuses no connection. In a hot restart, it passes to the next process.
"""
