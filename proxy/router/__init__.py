"""The router picks a cluster for each connection or request, forwards it, and owns retries and timeouts.

plan      an upstream's discovery chain, as the agent has compiled it (:mod:`proxy.router.plan_nodes`)
route     the branch of the plan that a call matches, with its timeouts and retry policy (:mod:`proxy.router.route`)
split     divides the calls of a route between destinations, by weight
resolver  names the instances that serve a destination, and those to fail over to
attempt   one try at one instance. Another follows only if that is safe (:mod:`proxy.router.attempts`)
mirror    a copy of a request, whose response is compared and then discarded (:mod:`proxy.router.mirror`)

For example, a plan sends ``/admin`` to the service ``admin``, and splits all other requests 90 to 10 between the
subsets ``v1`` and ``v2`` of ``web``. For ``GET /cart``, :mod:`proxy.router.routes` finds the second route, and draws
``v1``. The cluster then picks an instance of ``v1``. If that instance refuses the connection, a second attempt goes
to another one.

`tcp`, `h1` and `h2` do the forwarding, each for its protocol. `h1_app` and `h2_app` forward to the local app.
"""
