"""The services outside of the mesh to which a terminating gateway leads calls, each with its own intentions."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Container, Iterator, Sequence

import msgspec

from proxy.admission.calls import InboundCalls
from proxy.admission.service import AppService
from proxy.clusters.external.cluster import WayOut
from proxy.config.configuration import Configuration
from proxy.limits.rate_limiter import RequestLimiter
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from proxy.telemetry.metrics import Metrics
from raftstate.model.address import is_ip
from raftstate.model.inward import Ip
from raftstate.model.outside import OutsideService, OutsideState
from raftstate.model.sidecar import SidecarUpdate
from raftstate.model.traffic import CallerCounts

ANY_PORT = 1
"""Stands for the port of a service outside, which each of its places has."""


class _Service:
    """One service: its calls are those of an app, but for the way there."""

    def __init__(
        self, name: str, metrics: Metrics, tasks: Tasks, poller: Poller, own: Callable[[], Container[Ip]]
    ) -> None:
        self.config = Configuration()
        self.calls = InboundCalls(self.config, metrics, tasks, poller)
        self.way = self.calls.service.way = WayOut(name, poller, tasks, own)

    def update(self, gateway: Configuration, spec: OutsideService) -> None:
        """Take the configuration of the gateway and of the service, but for the way there."""
        me, config = gateway.self, self.config
        config.tokens = gateway.tokens
        if me is None:
            return
        config.material = gateway.material
        changed = config.apply(
            SidecarUpdate(
                version=gateway.version,
                self=msgspec.structs.replace(
                    me, service=spec.name, protocol=spec.protocol, local_port=ANY_PORT, config=spec.config
                ),
                intentions=spec.intentions,
                default_allow=gateway.default_allow,
                mode=spec.mode,
                revocations=gateway.revocations,
                registered=gateway.registered,
                limits=spec.limits,
                tests=spec.tests,
            )
        )
        self.calls.follow(changed)


class OutsideServices:
    """All services to which a gateway leads calls."""

    def __init__(
        self,
        inbound: InboundCalls,
        metrics: Metrics,
        tasks: Tasks,
        poller: Poller,
        prepare: Callable[[AppService], None],
    ) -> None:
        """``inbound``: the gateway's own calls, which pass on those to services outside; ``prepare`` is called with
        what is made for each."""
        self._inbound, self._prepare = inbound, prepare
        self._metrics, self._tasks, self._poller = metrics, tasks, poller
        self._by_name: dict[str, _Service] = {}
        self._leaving: list[_Service] = []
        """Services that are called no more, with calls that are ending."""
        self._hosts: tuple[str, ...] = ()
        self._own: frozenset[Ip] = frozenset()
        """The addresses of the mesh's hosts."""

    async def update(self, gateway: Configuration) -> None:
        """Take the gateway's configuration."""
        if gateway.hosts != self._hosts:
            self._hosts = gateway.hosts
            self._own = frozenset(ipaddress.ip_address(host) for host in gateway.hosts if is_ip(host))
        before, self._by_name = self._by_name, {}
        for spec in gateway.outside or ():
            service = before.pop(spec.name, None)
            if service is None:
                service = _Service(spec.name, self._metrics, self._tasks, self._poller, lambda: self._own)
                service.calls.draining = self._inbound.draining
                self._prepare(service.calls.service)
            self._by_name[spec.name] = service
        for gone in before.values():
            gone.config.apply(SidecarUpdate(version=gateway.version, registered=False))
            gone.calls.recheck()
            self._leaving.append(gone)
        for spec in gateway.outside or ():
            self._by_name[spec.name].update(gateway, spec)
        for spec in gateway.outside or ():  # who may call no more is cut before any file is read
            await self._by_name[spec.name].way.update(spec)
        self._inbound.outside = {name.lower(): one.calls for name, one in self._by_name.items()}

    def _all(self) -> list[_Service]:
        return [*self._by_name.values(), *self._leaving]

    def services(self) -> Iterator[AppService]:
        """Yield what is counted for each service."""
        return (one.calls.service for one in self._by_name.values())

    def traffic(self) -> tuple[CallerCounts, ...]:
        """Return the counts of calls by calling service and service outside."""
        return tuple(
            msgspec.structs.replace(counts, destination=name)
            for name, one in self._by_name.items()
            for counts in one.calls.service.traffic()
        )

    def limiters(self) -> Iterator[RequestLimiter]:
        """Yield what limits the requests to each service."""
        return (one.config.limiter for one in self._by_name.values() if one.config.limiter is not None)

    def states(self) -> tuple[OutsideState, ...]:
        """Return what is known of each service."""
        return tuple(one.way.state() for one in self._by_name.values())

    def trouble(self) -> Sequence[str]:
        """Return which services cannot be called as their entries say."""
        return [f"{name}: {one.way.trouble}" for name, one in self._by_name.items() if one.way.trouble]

    def tick(self, now: float) -> None:
        """Run what is due by time. Called every second."""
        for one in self._all():
            one.calls.tick(now)
            one.way.tick(now)
        self._leaving = [one for one in self._leaving if one.calls.live.all]

    def live_calls(self) -> int:
        """Return the number of calls that have not ended."""
        return sum(len(one.calls.live.all) for one in self._all())

    def drain(self) -> None:
        """Admit no more calls."""
        for one in self._all():
            one.calls.drain()

    def close(self) -> None:
        """Drop the remaining connections."""
        for one in self._all():
            one.calls.close()
