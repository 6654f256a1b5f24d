"""The router of one upstream: its routes, cluster, connection pools and circuit breakers."""

from time import monotonic

from proxy.clusters.circuit_breaker import CircuitBreaker
from proxy.clusters.cluster import Cluster
from proxy.clusters.pools import Pools
from proxy.http.counters import UNTIMED
from proxy.http.outcomes import ERROR
from proxy.http.route import RouteSettings
from proxy.http.timeouts import Timeouts
from proxy.http.waits import WaitCounters
from proxy.message.local_reply import CIRCUIT_BREAKER, ENVOY_OVERLOADED, UPSTREAM_UNAVAILABLE, LocalReply
from proxy.net.memory_budget import BUFFERS_FULL
from proxy.router.route import PlanRoute
from proxy.router.routes import Routing
from proxy.telemetry.upstream import UpstreamTelemetry
from raftstate.model.proxy.traffic import RefusalKind


class Router:
    """State shared by all calls to one upstream. :class:`~proxy.router.attempts.Attempts` handles one request."""

    def __init__(self, cluster: Cluster, telemetry: UpstreamTelemetry) -> None:
        self.cluster = cluster
        self.telemetry = telemetry
        self.waits = WaitCounters()
        self.pools = Pools(cluster)
        self._dialed_pools: dict[str, Pools] = {}
        """By the external host that clients dialed. A connection to a gateway is bound to one host."""
        self._former_pools: list[Pools] = []
        """Replaced by :meth:`renew_pools`. Clients that connected earlier may still use them."""
        self.limits = CircuitBreaker(cluster)
        self._service_limits: dict[str, CircuitBreaker] = {}
        self.protocol = "tcp"
        """The instances' protocol, unless a route specifies one."""
        self.routing: Routing | None = None
        """None if there is no routing plan, in which case all calls use the cluster's default balancer."""
        self.error = "its instances are not known yet"
        """Why the configuration cannot be used; empty if it can."""
        self.error_kind = ""
        """The value of the `RefusalKind` of ``error``, if one applies."""
        self.blocked = ""
        """Why no call may be made at all, such as the revocation of our own identity."""

    def pools_for(self, dialed: str) -> Pools:
        """Return the pools for a client; see :attr:`proxy.http.client.Client.dialed`."""
        if not dialed:
            return self.pools
        pools = self._dialed_pools.get(dialed)
        if pools is None:
            pools = self._dialed_pools[dialed] = Pools(self.cluster, dialed)
        return pools

    def renew_pools(self) -> None:
        """Give new clients none of the existing connections, including those that are busy now."""
        self.pools.close()
        self._former_pools.append(self.pools)
        self.pools = Pools(self.cluster)

    def all_pools(self) -> list[Pools]:
        """Return the pools of all clients."""
        return [self.pools, *self._dialed_pools.values(), *self._former_pools]

    def sweep(self, in_use: set[str]) -> None:
        """Close idle connections, and the pools of the dialed hosts that are not ``in_use``."""
        for dialed in [dialed for dialed in self._dialed_pools if dialed not in in_use]:
            self._dialed_pools.pop(dialed).close()
        while self._former_pools and not in_use:
            self._former_pools.pop().close()
        for pools in self.all_pools():
            pools.sweep()

    def unavailable(self) -> str:
        """Return why no call can be made now; empty if one can."""
        if self.blocked or self.error:
            return self.blocked or self.error
        if self.routing is None and not self.cluster.keys:
            return f"service {self.cluster.options.http.service} has no instance"
        return ""

    def unavailable_kind(self) -> str:
        """Return the value of the `RefusalKind` of :meth:`unavailable`; empty if none applies."""
        if self.blocked or not self.unavailable():
            return ""
        return self.error_kind if self.error else RefusalKind.NO_INSTANCE.value

    def admit(self, route: RouteSettings | None) -> LocalReply | None:
        """Return the reply to a request that cannot be attempted now, or None."""
        error = self.unavailable()
        if error:
            self.count_unattempted(route)
            return self.unavailable_reply(error, route, reached=False, kind=self.unavailable_kind())
        limits = self.limits_of(route)
        if limits.in_flight >= limits.options.requests_max:
            self.count_unattempted(route)
            return self.overflow(
                f"has {limits.in_flight} requests in flight already (Limits.MaxConcurrentRequests)", route
            )
        if self.cluster.memory.refuses_calls:
            self.count_unattempted(route)
            return self.overflow(BUFFERS_FULL, route)
        return None

    def count_unattempted(self, route: RouteSettings | None) -> None:
        """Count a call that fails without an attempt at any instance, as an error of its route's first target."""
        if isinstance(route, PlanRoute) and route.destination.balancers:
            self.cluster.breakdown.add(route.destination.balancers[0], "", route.label, ERROR, UNTIMED)
        else:
            self.cluster.breakdown.add(self.cluster.balancer, "", "", ERROR, UNTIMED)

    def limits_of(self, route: RouteSettings | None) -> CircuitBreaker:
        """Return the circuit breaker of a route. Each service behind a gateway's listener has its own."""
        if route is None or not self.cluster.by_service:
            return self.limits
        limits = self._service_limits.get(route.service)
        if limits is None:
            limits = self._service_limits[route.service] = CircuitBreaker(self.cluster, route.service)
        return limits

    def limits_changed(self) -> None:
        """Admit the queued requests that fit the new limits, and drop the circuit breakers that are not in use."""
        self._service_limits = {name: item for name, item in self._service_limits.items() if item.in_flight}
        for limits in [self.limits, *self._service_limits.values()]:
            limits.admit_queued()

    def check_queues(self) -> None:
        """Report the queues in which requests keep waiting for a connection. Called every second."""
        stalled: dict[str, str] = {}
        for service, limits in [("", self.limits), *self._service_limits.items()]:
            if limits.check_stalled():
                stalled[service] = f"{limits.slots_in_use} connections are in use, and {limits.pending} requests wait"
        self.telemetry.queues_checked(stalled)

    def timeouts(self, route: RouteSettings | None) -> Timeouts | None:
        """Return the timeouts of a new request; None if no limit applies."""
        options = self.cluster.options
        request_s, idle_s = options.http.response_timeout_s, options.http.stream_idle_timeout_s
        if route is not None:
            request_s, idle_s = route.request_timeout_s or request_s, route.idle_timeout_s or idle_s
            if route.attempt_timeout_s:
                timeouts = Timeouts(request_s, route.attempt_timeout_s, idle_s, monotonic())
                timeouts.attempt_covers_body = True
                return timeouts
        if request_s or idle_s or options.try_timeout_s:
            return Timeouts(request_s, options.try_timeout_s, idle_s, monotonic())
        return None

    def unavailable_reply(
        self, error: str, route: RouteSettings | None, *, reached: bool, kind: str = ""
    ) -> LocalReply:
        """Return the reply to a request that no instance served.

        ``reached`` means that an instance received the request and counted it in its metrics.
        """
        if not reached:
            self.telemetry.not_forwarded(error, route.service if route is not None else "", kind=kind)
        reply = LocalReply(503, UPSTREAM_UNAVAILABLE, f"{self._service_of(route)!r}: {error}")
        reply.refusal_kind = kind
        return reply

    def _service_of(self, route: RouteSettings | None) -> str:
        return (route.service if route is not None else "") or self.cluster.options.http.service

    def overflow(self, error: str, route: RouteSettings | None) -> LocalReply:
        """Return the reply to a request that exceeds one of the cluster's limits."""
        self.telemetry.not_forwarded(error, route.service if route is not None else "", is_overflow=True)
        return LocalReply(503, CIRCUIT_BREAKER, f"{self._service_of(route)!r}: {error}", ENVOY_OVERLOADED)
