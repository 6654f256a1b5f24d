"""The data plane: sidecars, and the gateways for ingress, for egress and between clusters.

call      the unit that is routed, balanced and authorized: a TCP connection, or one HTTP request
upstream  a service that the app calls, usually through a port on loopback (:mod:`proxy.listeners.upstream`)
listener  accepts connections from the app, from the mesh or from outside (:mod:`proxy.listeners`)
filter    admits, rejects or edits an HTTP request (:mod:`proxy.filters`)
router    picks a call's cluster, forwards the call, and retries it (:mod:`proxy.router`)
cluster   one destination, with its instances, its load balancing and its connections (:mod:`proxy.clusters`)
session   one mTLS connection between two Lictor proxies, which carries many calls (:mod:`proxy.mux`)
role      wires these parts into a sidecar or a gateway (:mod:`proxy.roles`)

A sidecar runs next to one service instance. When ``web`` calls ``api``, the call passes through two of them:

    web -> local listener -> filters -> router -> cluster           in the sidecar of web
        == mTLS ==>
    mesh listener -> admission -> filters -> api                    in the sidecar of api

A proxy never asks the servers. Its agent sends it certificates, intentions, routes and instances in one
*configuration stream*, which `control` receives and `runtime` applies. Without the agent, the last configuration
stays in use.

mypyc compiles the modules that run for every call (``packaging/compiled_modules.txt``). ``CONTRIBUTING.md`` lists the
restrictions on them, and ``docs/architecture.md`` has a map of the folders.
"""
