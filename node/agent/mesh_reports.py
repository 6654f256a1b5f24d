"""The agent's reports to its server about the traffic and state of its sidecars.

The server delays its response until the next report is due. The delay is a few seconds while a user is watching
traffic, and much longer otherwise. When a user starts watching, the server sends the pending responses, which
notifies all agents at once without an extra message.
"""

import asyncio
import contextlib
import itertools
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence

import msgspec

from node.agent.app_probes import probe_apps
from node.agent.connectivity_probes import run_probes
from node.agent.local import LocalState, worst
from node.agent.membership import Membership
from node.agent.packet_loss import PacketLoss
from node.agent.process_monitor import ProcessMonitor
from node.agent.proxy_config.leaf import LeafManager
from node.agent.retired_proxies import RetiredProxies
from node.agent.streams.health import token_check_id
from node.agent.streams.probes import SidecarProbes
from node.agent.streams.traffic import REPORT_INTERVAL_S, TrafficReports
from node.backend.interface import Backend
from node.backend.protocol.call_rpcs import RememberCalls
from node.backend.protocol.consensus_rpcs import ProbedServer, Renewal
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import (
    CALLS_MAX,
    MESSAGE_CHARS_MAX,
    AgentProbeReply,
    AgentProbeRequest,
    AgentTraffic,
    Report,
    ReportCalls,
    ReportInstructions,
    ReportProbe,
    SidecarState,
    TokenUser,
)
from node.config.trusted_network import trusts_network
from node.errors import BadRequest, NodeError, Refused
from node.host.process_state.status import LOCKED_OUT, SIDECAR, Condition, ProcessStatus
from node.tasks import Tasks
from proxy.net.jobs import rounds
from proxy.telemetry.failing_targets import FailingTargets
from raftstate.model.proxy.sidecar import ProbeResult, Watch
from raftstate.model.proxy.traffic import TappedCall
from raftstate.model.rows.catalog import CRITICAL, KIND_CONNECT_PROXY, PASSING
from raftstate.model.wire import to_msgpack

log = logging.getLogger("lictor.agent")

LAST_REPORT_S = 0.5
"""How long a stopping agent waits for a server to take its last calls."""
RETRY_S = 2.0
REJECTED_RETRY_S = 60.0
"""Delay after a server rejects a report."""
STARTING_S = 60.0
"""How long a new instance may take to pass its health checks before it counts as down."""
FORWARD_INTERVAL_S = 0.1


class MeshReports:
    """Sends one agent's reports."""

    def __init__(
        self,
        backend: Backend,
        local: LocalState,
        leaves: LeafManager,
        traffic: TrafficReports,
        probes: SidecarProbes,
        token_users: Callable[[], Iterable[TokenUser]],
        membership: Membership | None,
        retired: RetiredProxies,
    ) -> None:
        self._backend = backend
        self._local = local
        self._leaves = leaves
        self._traffic = traffic
        self._probes = probes
        self._token_users = token_users
        self._membership = membership
        self._calls: deque[TappedCall] = deque(maxlen=CALLS_MAX)
        self._calls_queued = asyncio.Event()
        self._tasks = Tasks("probes")
        self._since = time.time()
        self._sequence = itertools.count(1)
        self._extra_report: asyncio.Task[None] | None = None
        self._watched = False
        self.unapplied_settings: tuple[str, ...] = ()
        self.own_settings: dict[str, str] = {}
        self.access_defaults = membership.access_defaults if membership is not None else None
        self.denied_lookups = FailingTargets()
        """What ACLs hide from this agent's DNS servers."""
        self.processes = ProcessMonitor(self.report_now, retired)
        self.packet_loss = PacketLoss()
        self.probe_servers: Callable[[], Awaitable[Sequence[ProbedServer]]] | None = None
        self.probe_failed_servers: Callable[[Mapping[str, str]], Awaitable[Sequence[ProbedServer]]] | None = None
        if membership is not None:
            self.probe_servers = membership.probes.results
            self.probe_failed_servers = membership.probes.results_for

    def renewal(self) -> Renewal:
        """Return how the last renewal of the node's certificate has ended."""
        if self._membership is None:
            return Renewal()
        return Renewal(self._membership.renewal.failure, self._membership.renewal.is_refused)

    async def run(self) -> None:
        """Report until cancelled."""
        for _ in rounds():
            try:
                await self._report()
            except (BadRequest, Refused, msgspec.ValidationError) as error:
                self._traffic.watch(Watch(REPORT_INTERVAL_S))
                log.debug("agent: the server does not accept traffic reports: %s", error)
                await asyncio.sleep(REJECTED_RETRY_S)
            except NodeError as error:
                self._traffic.watch(Watch(REPORT_INTERVAL_S))  # the watcher cannot receive reports now
                log.debug("agent: cannot send the traffic report, retrying: %s", error)
                await asyncio.sleep(RETRY_S)

    async def _report(self) -> None:
        """Send a report and apply the response's instructions. Raises NodeError, msgspec.ValidationError."""
        response = await call_operator(self._backend, Report(to_msgpack(self.report())))
        instructions = msgspec.convert(response, ReportInstructions)
        self._watched = instructions.every_s < REPORT_INTERVAL_S
        if self._watched:
            self.processes.refresh()
        self._traffic.watch(Watch(instructions.every_s, instructions.taps, breakdowns=instructions.breakdowns))
        for request in instructions.probes:
            self._tasks.spawn(self._probe(request))

    def own_conditions(self) -> Sequence[Condition]:
        """Return what this agent knows to be wrong with itself."""
        return self.processes.own_conditions()

    def report_now(self) -> None:
        """Send an extra report if a user is watching, unless an earlier extra report still awaits its response."""

        async def report() -> None:
            with contextlib.suppress(NodeError, msgspec.ValidationError):  # the next regular report follows
                await self._report()

        if self._watched and (self._extra_report is None or self._extra_report.done()):
            self._extra_report = self._tasks.spawn(report())

    async def run_probes(self, request: AgentProbeRequest) -> tuple[ProbeResult, ...]:
        """Probe other instances from an instance on this host, and return the results. Raises NodeError."""
        if request.apps:
            proxies = (service.row.proxy for service in self._local.services.values())
            addresses = {
                proxy.destination_service_id: (proxy.local_service_address, proxy.local_service_port)
                for proxy in proxies
                if proxy is not None
            }
            return await probe_apps([addresses.get(instance, ("", 0)) for instance in request.apps])
        return await run_probes(self._backend, self._leaves, self._probes, request)

    async def _probe(self, request: AgentProbeRequest) -> None:
        """Run the probes that `lictor why` requested, and report the results."""
        try:
            results = await self.run_probes(request)
            await call_operator(self._backend, ReportProbe(to_msgpack(AgentProbeReply(request.id, results))))
        except NodeError as error:
            log.debug("agent: cannot report probe results: %s", error)

    async def stop(self) -> None:
        """Cancel the probes in flight, and hand the servers the calls since the last report."""
        await self._tasks.close()
        now = time.time()
        last = AgentTraffic(self._traffic.pairs(now), (), self._since, self._traffic.egress(now))
        if last.pairs or last.egress:
            with contextlib.suppress(NodeError, TimeoutError):
                async with asyncio.timeout(LAST_REPORT_S):
                    await call_operator(self._backend, RememberCalls(to_msgpack(last)))

    def queue_calls(self, calls: Sequence[TappedCall]) -> None:
        """Queue the calls that taps have captured, for `forward_calls`."""
        self._calls.extend(calls)
        self._calls_queued.set()

    async def forward_calls(self) -> None:
        """Forward tapped calls to the server, until cancelled."""
        for _ in rounds():
            await self._calls_queued.wait()
            self._calls_queued.clear()
            calls = tuple(self._calls)
            self._calls.clear()
            try:
                await call_operator(self._backend, ReportCalls(to_msgpack(calls)))
            except NodeError as error:
                log.debug("agent: cannot forward tapped calls: %s", error)
            await asyncio.sleep(FORWARD_INTERVAL_S)

    def report(self) -> AgentTraffic:
        """Return the next report."""
        pairs = self._traffic.pairs(time.time())
        egress = self._traffic.egress(time.time())
        sidecars = tuple(self._sidecars())
        return AgentTraffic(
            pairs,
            sidecars,
            self._since,
            egress,
            self.access_defaults,
            token_users=tuple(self._token_users()),
            sequence=next(self._sequence),
            denied_lookups=self.denied_lookups.report(time.time()),
            unapplied_settings=self.unapplied_settings,
            own_settings=self.own_settings,
            trusts_network=trusts_network(),
            failing_jobs=self._tasks.jobs.failing(),
            subset_totals=self._traffic.subset_totals.rows(),
            processes=(
                *self.processes.report(sidecars),
                *self._traffic.stuck_proxies(),
                *self._traffic.deregistered_callers(),
                *self._locked_out_proxies(),
            ),
            lossy_links=self.packet_loss.report(),
        )

    def _locked_out_proxies(self) -> Iterator[ProcessStatus]:
        """Yield those whose token is rejected. Their checks say so too, but cannot reach the catalog without it."""
        for sidecar_id, service in self._local.services.items():
            proxy = service.row.proxy
            if proxy is not None and token_check_id(sidecar_id) in self._local.checks:
                instance = proxy.destination_service_id or sidecar_id
                conditions = (Condition(LOCKED_OUT, instance),)
                yield ProcessStatus(SIDECAR + instance, service=proxy.destination_service_name, conditions=conditions)

    def _sidecars(self) -> list[SidecarState]:
        states = []
        for sidecar_id, service in self._local.services.items():
            proxy = service.row.proxy
            if service.row.kind != KIND_CONNECT_PROXY or proxy is None:
                continue
            name = proxy.destination_service_name
            instance = proxy.destination_service_id
            # The alias check reflects the app, not the sidecar.
            checks = [check.row for check in self._local.checks_of(sidecar_id) if check.definition.type() != "alias"]
            leaf = self._leaves.cached(name, instance)
            problem = next((row.output for row in checks if row.status != PASSING), "")
            ready = worst(row.status for row in checks) != CRITICAL
            expires = leaf.valid_before if leaf is not None else ""
            kind = app.row.kind if (app := self._local.services.get(instance)) is not None else ""
            starting = self._is_starting(sidecar_id, instance)
            error = problem[:MESSAGE_CHARS_MAX]
            state = SidecarState(name, instance, ready, expires, error, kind=kind, starting=starting)
            state = self._traffic.with_reported_state(sidecar_id, state)
            if ready and not state.connected and time.time() - self._since < STARTING_S:  # it may yet reconnect
                state = msgspec.structs.replace(state, starting=True)
            states.append(state)
        return states

    def _is_starting(self, *service_ids: str) -> bool:
        checks = (
            check
            for id in service_ids
            if id
            for check in self._local.checks_of(id)
            if check.definition.type() != "alias"
        )
        pending = [check.pending_since for check in checks if check.row.status == CRITICAL]
        return bool(pending) and all(since is not None and time.monotonic() - since < STARTING_S for since in pending)
