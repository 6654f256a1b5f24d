"""The roles of one process (sidecar and gateways), and the order of updating them."""

from collections.abc import Iterator
from itertools import chain
from operator import attrgetter

import msgspec

from proxy.admission.calls import InboundCalls
from proxy.config import configuration as sections
from proxy.limits.rate_limiter import RequestLimiter
from proxy.net.descriptors import EXHAUSTION
from proxy.roles.context import ProxyContext
from proxy.roles.ingress_gateway import IngressGatewayRole
from proxy.roles.mesh_gateway import MeshGatewayRole
from proxy.roles.report import ProxyReport, merged
from proxy.roles.role import Role
from proxy.roles.sidecar import SidecarRole
from proxy.roles.terminating_gateway import TerminatingGatewayRole
from proxy.roles.transparent import TransparentRole
from proxy.runtime.waits import collect_waits
from raftstate.model.proxy.observations import ProxyObservations
from raftstate.model.proxy.request_limits import Demand
from raftstate.model.proxy.request_tests import MirrorCounts, merged_mirror_counts
from raftstate.model.proxy.waits import Waits


class Roles:
    """All roles, with the ports and upstreams that they share, as one unit."""

    def __init__(self, context: ProxyContext) -> None:
        self._context = context
        self.sidecar = SidecarRole(context)
        self.ingress = IngressGatewayRole(context)
        self.terminating = TerminatingGatewayRole(context, self.sidecar.inbound)
        self.transparent = TransparentRole(context)
        self.mesh_gateway = MeshGatewayRole(context)
        self._all: tuple[Role, ...] = (
            self.sidecar,
            self.transparent,
            self.terminating,
            self.ingress,
            self.mesh_gateway,
        )

    def apply(self, changed: set[str]) -> None:
        """Act on the configuration sections that changed."""
        context = self._context
        config = context.config
        if sections.UPSTREAMS in changed:
            context.ports.update(config.listeners.sockets())
        if changed & {sections.UPSTREAMS, sections.SELF}:
            context.upstreams.update()
        context.upstreams.block_if_revoked()
        for role in self._all:
            role.apply(changed)
        if changed & {sections.LIMITS, sections.SHARES, sections.EXTERNAL_SERVICES}:
            shares = [share for share in config.shares if share.worker == context.options.worker]
            for limiter in self._limiters():
                limiter.share(shares)

    def tick(self, now: float, *, sweep: bool) -> None:
        """Run timers, once a second. ``sweep``: also clean up, and retry the ports that could not be opened."""
        for handler in self._active_inbound_handlers():
            handler.tick(now)
        for role in self._all:
            role.tick(now, sweep=sweep)
        self._context.upstreams.tick(now, sweep=sweep)
        if sweep and self._context.ports.errors:
            self.apply({sections.UPSTREAMS})

    def mirrored(self) -> tuple[MirrorCounts, ...]:
        """Return the outcomes of mirrored requests, by target service."""
        return merged_mirror_counts(item for role in self._all for item in role.mirrored())

    def inbound_handlers(self) -> list[InboundCalls]:
        """Return the inbound handler of each service that receives calls from the mesh."""
        return list(chain.from_iterable(role.inbound_handlers() for role in self._all))

    def _active_inbound_handlers(self) -> Iterator[InboundCalls]:
        """Yield the inbound handler of the app, and of each external service that has been called."""
        yield from self.sidecar.inbound_handlers()
        yield from filter(attrgetter("was_called"), self.terminating.inbound_handlers())

    def inbound_call_count(self) -> int:
        """Return the number of inbound calls that are in flight."""
        from_mesh = sum(len(handler.live.all) for handler in self._active_inbound_handlers())
        return from_mesh + len(self.sidecar.plaintext.connections)

    def live_calls(self) -> int:
        """Return the number of calls in flight, in both directions."""
        outbound = self._context.upstreams.live_calls() + self.transparent.listener.live_calls
        return self.inbound_call_count() + outbound + self.mesh_gateway.live_calls

    def report(self) -> ProxyReport:
        """Return the merged report of all roles."""
        ports = self._context.ports
        counters = {handler.service.traffic: None for handler in self._active_inbound_handlers()}  # ports share them
        inbound_failures = tuple(failure for traffic in counters for failure in traffic.failures())
        error, limit = EXHAUSTION.current()
        own_report = ProxyReport(
            error="; ".join(ports.errors),
            observations=ProxyObservations(
                inbound_failures,
                ports.unbound,
                resource_error=error,
                open_files_max=limit,
                failing_jobs=self._context.tasks.jobs.failing(),
            ),
            routes=tuple(self.ingress.route_counts()),
            waits=self._waits(with_open_calls=True),
        )
        return merged([own_report, *(role.report() for role in self._all), self._context.upstreams.report()])

    def status(self) -> ProxyReport:
        """Return a cheaper form of :meth:`report`, for errors and states. It omits calls to external services."""
        context = self._context
        own_report = ProxyReport(error="; ".join(context.ports.errors), waits=self._waits(with_open_calls=False))
        role_reports = (
            self.sidecar.report(),
            self.terminating.status(),
            self.ingress.report(),
            self.mesh_gateway.report(),
        )
        return merged([own_report, *role_reports, context.upstreams.report()])

    def _waits(self, *, with_open_calls: bool) -> tuple[Waits, ...]:
        me = self._context.config.self
        upstreams = self._context.upstreams.by_name.values()
        handlers = self._active_inbound_handlers()
        return collect_waits(me.service if me else "", upstreams, handlers, with_open_calls=with_open_calls)

    def take_demands(self, now: float) -> tuple[Demand, ...]:
        """Return the demand for shared rate limits since the last call."""
        worker = self._context.options.worker
        demands = tuple(demand for limiter in self._limiters() for demand in limiter.demands(now))
        return tuple(msgspec.structs.replace(item, worker=worker) for item in demands) if worker else demands

    def _limiters(self) -> Iterator[RequestLimiter]:
        if (limiter := self._context.config.limiter) is not None:
            yield limiter
        yield from self.terminating.limiters()

    def drain(self) -> None:
        """Admit no more calls from the mesh."""
        for handler in self.inbound_handlers():
            handler.drain()
        for role in self._all:
            role.drain()

    async def close(self) -> None:
        """Close what the roles have opened. Idempotent."""
        for role in self._all:
            await role.close()
