"""The traffic that connected sidecars report, and how often they are asked to report it."""

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from node.agent.streams.connected import ConnectedSidecar, ConnectedSidecars
from node.agent.streams.deregistered import DeregisteredSidecars, services_to_watch, status_while_draining
from node.backend.protocol.reports import EJECTED_MAX, MESSAGE_CHARS_MAX, EgressTraffic, PairTraffic, SidecarState
from node.host.process_state.status import PROXY_STUCK, SIDECAR, Condition, ProcessStatus
from node.observability.traffic.breakdown_ledger import SubsetTotals
from node.observability.traffic.egress_ledger import EgressLedger
from node.observability.traffic.ledger import Ledger
from node.observability.traffic.uncounted import ENVOY, NOT_REPORTING
from node.observability.traffic.waits import with_tcp_waits
from raftstate.acl import READ
from raftstate.model.proxy.external import STATES_MAX
from raftstate.model.proxy.observations import ProxyObservations, merged_observations
from raftstate.model.proxy.permissive import PlaintextReport, merged_plaintext
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.redirection import LOOP, MISSING, UNVERIFIED, VERIFIED
from raftstate.model.proxy.route_traffic import BY_DESTINATION
from raftstate.model.proxy.sidecar import SidecarAck, Watch
from raftstate.model.proxy.traffic import TappedCall
from raftstate.model.rows.intention import AUDIT, ENFORCE
from raftstate.model.wire import to_msgpack

STUCK_AFTER_S = 30.0
"""Longer than Envoy waits for a resource before it applies an update without it."""
REPORT_INTERVAL_S = 15.0
"""How often sidecars report their traffic while nobody is watching."""


class TrafficListener(NamedTuple):
    """What must learn of traffic before the next report is due."""

    on_calls: Callable[[Sequence[TappedCall]], None]
    """Receives the calls that taps capture."""
    on_failure: Callable[[], None]
    """Called when calls begin to fail or to be denied."""


class TrafficReports:
    """Collects the reports of this node's sidecars."""

    def __init__(self, connected: ConnectedSidecars, listener: TrafficListener) -> None:
        self._connected = connected
        self._listener = listener
        self.ledger = Ledger()
        """The calls that the sidecars have reported."""
        self.deregistered = DeregisteredSidecars()
        self._egress = EgressLedger()
        self.subset_totals = SubsetTotals()
        self.pod_at: Callable[[str], str] = lambda address: ""
        """Returns the name of the pod at an address. On Kubernetes, the agent sets it once it watches the pods."""
        self._watch = Watch(REPORT_INTERVAL_S)
        self._complete: set[str] = set()
        """Sidecars whose reports cover all their calls."""

    def subscribe(self, sidecar: ConnectedSidecar) -> None:
        """Ask a sidecar for reports."""
        services = {sidecar.service, *sidecar.feed.sent.external_names}
        taps = tuple(tap for tap in self._watch.taps if tap.service in services)
        token = sidecar.feed.proxy.authorizer()
        watched = dict.fromkeys((*self._watch.breakdowns, *services_to_watch(sidecar)))
        breakdowns = tuple(name for name in watched if token.allows("service", name, READ))
        sidecar.feed.watch = msgspec.structs.replace(self._watch, taps=taps, breakdowns=breakdowns, waits=True)

    def follow_drain(self, sidecar: ConnectedSidecar) -> None:
        """Ask a sidecar that was just deregistered for the calls that it makes from now on."""
        sidecar.left_at = sidecar.left_at or asyncio.get_running_loop().time()
        if sidecar.feed.watch is not None:
            self.subscribe(sidecar)
            sidecar.feed.refresh()

    def watch(self, watch: Watch) -> None:
        """Change what all sidecars report, and how often."""
        if watch != self._watch:
            self._watch = watch
            for sidecar in self._connected.values():
                if sidecar.feed.watch is not None:
                    self.subscribe(sidecar)
                    sidecar.feed.refresh()

    def record_ack(self, sidecar: ConnectedSidecar, ack: SidecarAck) -> None:
        """Record the report that an acknowledgement carries."""
        if ack.calls:
            self._listener.on_calls(ack.calls)
        sidecar.mirrored = ack.mirrored
        sidecar.external = ack.external
        if ack.traffic is None:
            return
        sidecar.ejected = ack.traffic.ejected
        sidecar.plaintext = merged_plaintext([ack.traffic.plaintext])
        sidecar.redirection = ack.traffic.redirection
        sidecar.waits = ack.traffic.waits
        sidecar.waits_at = sidecar.acked_at
        if ack.traffic.observations is not None:
            sidecar.observations = merged_observations([ack.traffic.observations])  # applies the size limits
        counts = ack.traffic.routes
        times = (sidecar.acked_at, time.time())
        sidecar.routes.record([item for item in counts if item.listener != BY_DESTINATION], *times)
        sidecar.outbound.record([item for item in counts if item.listener == BY_DESTINATION], *times)
        if ack.traffic.breakdown is not None:
            if ack.traffic.breakdown and sidecar.left_at is not None and sidecar.reported_at >= sidecar.left_at:
                sidecar.called_at = sidecar.acked_at
            sidecar.reported_at = sidecar.acked_at
            if sidecar.breakdown.has_started:
                self.subset_totals.record(ack.traffic.breakdown)
            sidecar.breakdown.record(ack.traffic.breakdown, ack.traffic.watched, sidecar.acked_at)
        self._egress.record(sidecar.id, sidecar.service, ack.traffic.since, ack.traffic.egress)
        uptime_s = time.time() - ack.traffic.since
        if self.ledger.record(sidecar.id, sidecar.service, ack.traffic, sidecar.acked_at, uptime_s):
            self._listener.on_failure()
        if ack.traffic.counts_admitted:
            self._complete.add(sidecar.id)
        else:
            self._complete.discard(sidecar.id)

    def pairs(self, at: float) -> tuple[PairTraffic, ...]:
        """Return the traffic between services, without the stale rates of unresponsive sidecars."""
        sidecars = self._connected.values()
        rows = self.ledger.rows(at, {sidecar.id for sidecar in sidecars if sidecar.unresponsive})
        return with_tcp_waits(rows, (item.waits for item in sidecars if item.waits and not item.unresponsive))

    def egress(self, at: float) -> tuple[EgressTraffic, ...]:
        """Return the connections that leave the mesh."""
        return self._egress.rows(at, self._connected)

    def forget(self, sidecar_id: str) -> None:
        """Forget a sidecar that was deregistered."""
        self._egress.forget(sidecar_id)
        self._complete.discard(sidecar_id)

    def mode(self, sidecar_id: str) -> str:
        """Return a sidecar's intention mode."""
        sidecar = self._connected.get(sidecar_id)
        return sidecar.mode if sidecar is not None else ENFORCE

    @property
    def audit_mode_count(self) -> int:
        """How many sidecars are in audit mode."""
        return sum(sidecar.mode == AUDIT for sidecar in self._connected.values())

    def stuck_proxies(self) -> Iterator[ProcessStatus]:
        """Yield the proxies that apply no updates. Those that are silent or report an error fail a check instead."""
        for sidecar in self._connected.values():
            has_reason = sidecar.config_error or sidecar.draining
            if sidecar.applied and not has_reason and sidecar.acked_at - sidecar.followed_at > STUCK_AFTER_S:
                name = sidecar.instance or sidecar.id
                yield ProcessStatus(
                    SIDECAR + name, service=sidecar.service, conditions=(Condition(PROXY_STUCK, name),)
                )

    def deregistered_callers(self) -> Iterator[ProcessStatus]:
        """Yield the sidecars that still make calls after their deregistration."""
        for sidecar in self._connected.values():
            if sidecar.left_at is not None:
                yield from status_while_draining(sidecar, asyncio.get_running_loop().time())
        yield from self.deregistered.statuses(time.monotonic())

    def with_reported_state(self, sidecar_id: str, state: SidecarState) -> SidecarState:
        """Return a sidecar's state, completed with what its process has reported."""
        state = msgspec.structs.replace(
            state, counts_admitted=sidecar_id in self._complete, connected=sidecar_id in self._connected
        )
        if (sidecar := self._connected.get(sidecar_id)) is None:
            return msgspec.structs.replace(state, uncounted=NOT_REPORTING if state.ready else "")
        configuration = "present" if sidecar.feed.is_current(sidecar.applied) else "old"
        return msgspec.structs.replace(
            state,
            mode=sidecar.mode,
            configuration=configuration if sidecar.applied else "",
            ejected=sidecar.ejected[:EJECTED_MAX],
            active_tests=sidecar.feed.sent.describe_tests(time.time())[:MESSAGE_CHARS_MAX],
            tests_entry=next(
                (test.name for test in reversed(sidecar.feed.sent.tests) if test.description(time.time())), ""
            ),
            mirrored=sidecar.mirrored,
            external=sidecar.external[:STATES_MAX],
            observations=sidecar.observations and self._with_pod_names(sidecar.observations),
            report_pending=sidecar.feed.proxy.capabilities.acks and sidecar.observations is None,
            transparent=sidecar.feed.is_transparent,
            plaintext=_plaintext(sidecar),
            redirection=_redirection(sidecar),
            dependencies=sidecar.feed.dependencies(),
            routes=() if sidecar.unresponsive else sidecar.routes.rows(),  # its last rates are stale
            outbound=() if sidecar.unresponsive else sidecar.outbound.rows(),
            breakdowns=() if sidecar.unresponsive else sidecar.breakdown.recent(self._watch.breakdowns),
            uncounted=_why_uncounted(sidecar),
            tcp_destinations=_tcp_destinations(sidecar),
            waits=to_msgpack(sidecar.waits) if sidecar.waits else b"",
            waits_age_s=asyncio.get_running_loop().time() - sidecar.waits_at if sidecar.waits else 0.0,
        )

    def _with_pod_names(self, observations: ProxyObservations) -> ProxyObservations:
        replace = msgspec.structs.replace
        callers = (replace(caller, pod=self.pod_at(caller.address)) for caller in observations.rejected_callers)
        return replace(observations, rejected_callers=tuple(callers))


def _why_uncounted(sidecar: ConnectedSidecar) -> str:
    if sidecar.owner.is_envoy:
        return ENVOY
    return NOT_REPORTING if sidecar.unresponsive else ""


def _tcp_destinations(sidecar: ConnectedSidecar) -> tuple[str, ...]:
    relayed = (item for item in sidecar.feed.used_upstreams() if item.protocol not in HTTP_PROTOCOLS)
    return tuple(sorted({item.mesh_name or item.destination for item in relayed}))


def _redirection(sidecar: ConnectedSidecar) -> str:
    if not sidecar.feed.is_transparent or sidecar.feed.proxy.namespaced or sidecar.draining:
        return ""
    return sidecar.redirection if sidecar.redirection in (VERIFIED, MISSING, LOOP) else UNVERIFIED


def _plaintext(sidecar: ConnectedSidecar) -> PlaintextReport | None:
    if not (port := sidecar.feed.sent.plaintext_port):
        return None
    note = "the sidecar has not confirmed permissive mode yet"
    return sidecar.plaintext or PlaintextReport(port, note=note)
