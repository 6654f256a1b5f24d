"""The upstreams of a proxy: the routes and mesh clusters behind its local and ingress listeners."""

import asyncio
import time
from collections.abc import Iterable

from proxy.admission import callers
from proxy.clusters.session_pool import SessionPool
from proxy.config.configuration import REMOVED_UPSTREAM_DRAIN_S, Configuration
from proxy.http.counters import HttpCounters
from proxy.listeners.ingress_upstream import IngressUpstream
from proxy.listeners.upstream import Upstream
from proxy.net.tasks import Tasks
from proxy.roles.report import ProxyReport
from proxy.router.mirror import Mirrors
from proxy.router.router import Router
from proxy.telemetry.calls import CallTelemetry
from proxy.telemetry.metrics import Labels, Metrics
from raftstate.model.proxy.breakdown import BreakdownRow, merged_rows
from raftstate.model.proxy.observations import FailureStreak, ProxyObservations
from raftstate.model.proxy.route_traffic import BY_DESTINATION, RouteCounts
from raftstate.model.proxy.sidecar import SidecarSelf


class Upstreams:
    """Creates, updates and drains upstreams as the configuration changes."""

    def __init__(
        self, config: Configuration, pool: SessionPool, metrics: Metrics, tasks: Tasks, telemetry: CallTelemetry
    ) -> None:
        self._config, self._pool, self._metrics, self._tasks, self._telemetry = (
            config,
            pool,
            metrics,
            tasks,
            telemetry,
        )
        self.by_name: dict[str, Upstream] = {}
        self._self: SidecarSelf | None = None
        """The registration with which the upstreams were last updated."""
        self.ingress_mirrors = Mirrors(self.mirror_target)
        """The requests that ingress listeners mirror."""
        self._draining: list[tuple[float, Upstream]] = []
        """Removed upstreams that still have connections, each with its drain deadline."""
        pool.reconnector.on_change = self._avoid_unresponsive

    def get(self, name: str) -> Upstream:
        """Return the upstream of that name, creating it if necessary."""
        upstream = self.by_name.get(name)
        if upstream is None:
            dependencies = (self._config, self._pool, self._metrics, self._tasks, self._telemetry)
            upstream = self.by_name[name] = Upstream(name, *dependencies)
        return upstream

    def ingress(self, name: str) -> IngressUpstream:
        """Return the upstream behind the ingress listener of that name, creating it if necessary."""
        upstream = self.by_name.get(name)
        if not isinstance(upstream, IngressUpstream):
            if upstream is not None:
                self._remove(name)
            dependencies = (self._config, self._pool, self._metrics, self._tasks, self._telemetry)
            upstream = self.by_name[name] = IngressUpstream(name, *dependencies, self.ingress_mirrors)
        return upstream

    def observe(self) -> None:
        """Apply the current access log and ``lictor tap`` subscriptions."""
        for upstream in self.by_name.values():
            is_ingress = isinstance(upstream, IngressUpstream)
            upstream.router.telemetry.observer = self._telemetry.inbound if is_ingress else self._telemetry.outbound
            upstream.configure_http()

    def router_of(self, name: str) -> Router | None:
        """Return the router of an upstream; None if there is no such upstream."""
        upstream = self.by_name.get(name)
        return upstream.router if upstream is not None else None

    def mirror_target(self, service: str) -> Upstream | None:
        """Return the upstream that receives the requests mirrored to ``service``; None if it is unavailable."""
        name = self._config.listeners.mirror_targets.get(service)
        if name is None or (upstream := self.get(name)).router.unavailable() or not upstream.cluster.keys:
            return None
        return upstream

    def update(self) -> None:
        """Apply the configuration."""
        specs = {spec.name: spec for spec in self._config.upstreams}
        if self._config.upstreams_known:
            for name in self.by_name.keys() - specs.keys():
                self._remove(name)
        for listener in self._config.listeners.ingress:
            self.ingress(listener.name)
        for name in specs:
            self.get(name)
        # There may be a thousand on-demand upstreams, of which usually one has changed.
        is_same_self, self._self = self._config.self is self._self, self._config.self
        for name, upstream in self.by_name.items():
            spec = specs.get(name)
            if not (is_same_self and spec is upstream.spec and spec and spec.on_demand):
                upstream.update(spec)
        self._end_drains()

    def _end_drains(self) -> None:
        """Close the sessions to endpoints whose drain time is over, unless another upstream still has them."""
        removed_keys = [key for upstream in self._all() if upstream.leaving for key in upstream.end_drains()]
        if removed_keys:
            in_use = {key for upstream in self._all() for key in (*upstream.cluster.keys, *upstream.leaving)}
            for key in removed_keys:
                if key not in in_use:
                    self._pool.drop(key, f"{key.instance} is no longer an instance of {key.service}")

    def _remove(self, name: str) -> None:
        upstream = self.by_name.pop(name)
        upstream.drain()
        self._draining.append((asyncio.get_running_loop().time() + REMOVED_UPSTREAM_DRAIN_S, upstream))

    def _all(self) -> list[Upstream]:
        return [*self.by_name.values(), *(upstream for _, upstream in self._draining)]

    def _avoid_unresponsive(self) -> None:
        for upstream in self._all():
            upstream.cluster.set_unresponsive(self._pool.reconnector.unresponsive)

    def block_if_revoked(self) -> None:
        """End all calls, and refuse new ones, while our own identity is revoked."""
        material = self._config.material
        reason = self._config.revoked.reason(material.identity) if material else ""
        for upstream in self._all():
            upstream.router.blocked = f"our own identity is revoked: {reason}" if reason else ""
            upstream.router.telemetry.refusals.revocation = reason
            if reason:
                _terminate_all(upstream, upstream.router.blocked)

    def tick(self, now: float, *, sweep: bool) -> None:
        """Run timers. If ``sweep`` is set, also close idle connections."""
        for deadline, upstream in self._draining:
            if now >= deadline:
                _terminate_all(upstream, f"{upstream.name} is no longer an upstream")
        self._end_drains()
        self._draining = [item for item in self._draining if item[1].connections or item[1].leaving]
        for upstream in self._all():
            upstream.tick(now)
            if sweep:
                upstream.sweep()
        if sweep and self._pool.reconnector.keys:
            self._pool.reconnector.retain({key for upstream in self._all() for key in upstream.cluster.keys})

    def drain(self) -> None:
        """Close idle HTTP connections now, and busy ones after their current request."""
        for upstream in self._all():
            upstream.drain()

    def retire(self) -> None:
        """Close each HTTP connection with its next response, so that its client reconnects to the next process."""
        for upstream in self._all():
            upstream.retire()

    def close(self) -> None:
        """Close all connections immediately. Idempotent."""
        for upstream in self._all():
            _terminate_all(upstream, "the sidecar is stopping")

    def live_calls(self) -> int:
        """Return the number of open client connections."""
        return sum(len(upstream.connections) for upstream in self._all())

    def report(self) -> ProxyReport:
        """Return the calls that were rejected locally, the ejected instances, the failures and the request counts."""
        now, unix_now = asyncio.get_running_loop().time(), time.time()
        upstreams = self.by_name.values()
        telemetries = [upstream.router.telemetry for upstream in upstreams]
        # Upstreams to the same destination share their counters.
        remote = {counts.destination: counts for item in telemetries if (counts := item.remote_connections(unix_now))}
        ejected = [item for upstream in upstreams for item in upstream.cluster.ejections(now, unix_now)]
        deprioritized = [item for upstream in upstreams for item in upstream.cluster.deprioritized(now, unix_now)]
        return ProxyReport(
            traffic=callers.merge_counts([*(item.refusals.report() for item in telemetries), remote.values()]),
            ejected=(*ejected, *deprioritized),
            observations=ProxyObservations(
                tuple(failure for upstream in upstreams for failure in _failures(upstream))
            ),
            routes=tuple(counts for upstream in upstreams for counts in _destination_counts(upstream)),
        )

    def take_breakdown(self) -> tuple[BreakdownRow, ...]:
        """Return the outbound calls by subset, instance and route, and start counting again."""
        return merged_rows(row for upstream in self._all() for row in upstream.cluster.breakdown.take())

    def http_counters(self) -> Iterable[tuple[Labels, HttpCounters]]:
        """Yield the counters of the app's HTTP requests, by upstream."""
        source = self._config.self.service if self._config.self else ""
        for upstream in self.by_name.values():
            destination = upstream.spec.destination if upstream.spec else ""
            labels = (("direction", "outbound"), ("source", source), ("destination", destination or upstream.name))
            if upstream.http_counters.latency_count:
                yield labels, upstream.http_counters

    def describe(self) -> list[dict[str, object]]:
        """Return the upstreams with the state of their instances."""
        now = asyncio.get_running_loop().time()
        return [
            {
                "upstream": upstream.name,
                "service": upstream.spec.service if upstream.spec else "",
                "error": upstream.router.unavailable(),
                "connections": len(upstream.connections),
                "panicking": any(balancer.panicking for balancer in upstream.cluster.balancers.values()),
                "instances": [
                    {
                        "target": target,
                        "instance": instance.key.instance,
                        "address": f"{instance.key.address}:{instance.key.port}",
                        "healthy": instance.endpoint.healthy,
                        "weight": instance.endpoint.weight,
                        "active": instance.active,
                        "share": round(instance.standing.share, 3),
                        "failures": instance.failures,
                        "ejected_for_s": round(max(0.0, instance.ejected_until - now), 3),
                        "unresponsive": instance.unresponsive,
                    }
                    for target, balancer in upstream.cluster.balancers.items()
                    for instance in balancer.instances.values()
                ],
            }
            for upstream in self.by_name.values()
        ]


def _failures(upstream: Upstream) -> Iterable[FailureStreak]:
    requests = upstream.http_counters
    return upstream.router.telemetry.failures(requests.failures, requests.outcomes)


def _destination_counts(upstream: Upstream) -> Iterable[RouteCounts]:
    default = upstream.spec.destination if upstream.spec is not None else ""
    by_destination = upstream.http_counters.by_destination
    return [counters.counts(BY_DESTINATION, service or default) for service, counters in by_destination.items()]


def _terminate_all(upstream: Upstream, reason: str) -> None:
    for connection in list(upstream.connections):
        connection.terminate(reason)
