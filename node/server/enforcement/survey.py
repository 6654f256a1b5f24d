"""The leader's side: asks all servers about the affected proxies, until none is behind."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable

import msgspec
from msgspec.structs import replace

from node.backend.fairness.scheduler import pause
from node.backend.fairness.subtasks import gather
from node.backend.port_probe import Port, probe_port
from node.backend.protocol.declarations import encode_rpc
from node.backend.protocol.enforcement_rpcs import (
    CompareApplied,
    Enforcement,
    GetEnforcement,
    NodeStatus,
    Origin,
    ProxyProblem,
    ProxyStatus,
    Reason,
    State,
)
from node.backend.protocol.wire import OperatorRequest, encode
from node.errors import NodeError
from node.multicluster.replication.local import LocalDatacenter
from node.server.enforcement.linked import ARRIVAL_KEYS, has_arrived, origin_of
from node.server.enforcement.removed import RemovedProxies
from node.server.enforcement.reports import AppliedReports
from node.server.enforcement.scope import Scope
from node.server.enforcement.verdicts import Verdict, verdicts_of, verdicts_of_removed, with_port
from raftstate.backoff import Backoff
from raftstate.model.rows.catalog import ServiceInstance
from raftstate.replica.replica import Replica
from raftstate.state.recent import REMOVED_PROXIES_MAX

log = logging.getLogger("lictor.server")

POLL_S_MIN = 0.005
POLL_S_MAX = 0.1
SERVER_TIMEOUT_S = 2.0
FAILED_HOST_PROBE_S = 0.5
REMOVED_PROXY_PROBE_S = 0.2
UNUSED_PORT_PROBE_S = 0.05
"""For a proxy that has never run, and a removed one whose port was silent before. Silence must not delay every
command."""
PROBES_MAX = 256
"""The ports that one read tries. The others count as silent."""

REPEATED_PER_S_MAX = 2000
"""How many proxies are compared in a second for those who keep asking, such as dashboards."""

AskServer = Callable[[str, str, bytes, float], Awaitable[bytes]]
"""Runs an RPC on another server, given its name, its address, the request and a timeout."""


class Surveys:
    """Handles `GetEnforcement`."""

    def __init__(
        self,
        datacenter: LocalDatacenter,
        replica: Replica,
        reports: AppliedReports,
        age_s: Callable[[int], float],
        ask_server: AskServer,
        other_servers: Callable[[], Iterable[tuple[str, str]]],
    ) -> None:
        self._datacenter = datacenter
        self._replica = replica
        self._reports = reports
        self._age_s = age_s
        self._ask_server = ask_server
        self._other_servers = other_servers
        self._loop = asyncio.get_running_loop()
        self._recent: tuple[GetEnforcement, Enforcement] | None = None
        self._recent_until = 0.0
        self._silent: set[tuple[str, tuple[str, int] | None]] = set()
        """The nodes and addresses of the removed proxies whose last probe got no response."""

    async def run(self, question: GetEnforcement) -> Enforcement:
        """Return the state of the affected proxies. Raises RaftError if this server does not lead."""
        if self._recent is not None and self._recent[0] == question and self._loop.time() < self._recent_until:
            return self._recent[1]
        result = await self._survey(question)
        if question.accepts_recent:
            self._recent = question, result
            self._recent_until = self._loop.time() + (result.enforced + len(result.proxies)) / REPEATED_PER_S_MAX
        return result

    async def _survey(self, question: GetEnforcement) -> Enforcement:
        deadline = self._loop.time() + question.wait_s
        await self._replica.reads.barrier("default")
        while not (has_change := self._has_arrived(question)) and self._loop.time() < deadline:
            await self._replica.watches.changed(ARRIVAL_KEYS, deadline - self._loop.time())
        applied_index = self._replica.applied_index
        question = replace(question, index=min(question.index or applied_index, applied_index))
        local = self._datacenter
        origin = origin_of(local.store, local.name, local.state, question)
        verdicts = await self._wait(question, deadline)
        return self._result(question, origin, verdicts, has_change=has_change)

    def _has_arrived(self, question: GetEnforcement) -> bool:
        return has_arrived(self._datacenter.store, self._datacenter.state, question)

    async def _wait(self, question: GetEnforcement, deadline: float) -> list[Verdict]:
        """A node that has confirmed stays so. Later rounds therefore ask only about the others."""
        awaited = (State.BEHIND, State.DOWN) if question.awaits_down else (State.BEHIND,)
        registered = await self._registered(Scope(question))
        ports: dict[tuple[str, int], Port] = {}
        verdicts: dict[str, list[Verdict]] = {}
        pending: tuple[str, ...] | None = None
        backoff = Backoff(POLL_S_MIN, POLL_S_MAX, factor=1.3, jitter=0.0)
        while True:
            started_at = self._loop.time()
            found = await self._round(CompareApplied(question, pending), registered)
            round_s = self._loop.time() - started_at
            await self._probe([item for items in found.values() for item in items], ports)
            verdicts |= {node: [_completed(item, ports) for item in items] for node, items in found.items()}
            pending = tuple(node for node in found if any(_state_of(item) in awaited for item in verdicts[node]))
            now = self._loop.time()
            if not pending or now >= deadline:
                return [item for items in verdicts.values() for item in items]
            await asyncio.sleep(min(max(backoff.next_s(), min(round_s, POLL_S_MAX)), deadline - now))

    async def _probe(self, verdicts: list[Verdict], ports: dict[tuple[str, int], Port]) -> None:
        """Add the ports on which these verdicts depend, those of failed hosts first."""
        timeouts_s = {
            item.address: self._probe_timeout_s(item)
            for item in verdicts
            if item.address is not None and item.address not in ports
        }
        addresses = sorted(timeouts_s, key=lambda address: -timeouts_s[address])[: PROBES_MAX - len(ports)]
        results = await asyncio.gather(*(probe_port(*address, timeouts_s[address]) for address in addresses))
        ports.update(zip(addresses, results, strict=True))

        probed = {(item.node, item.address) for item in verdicts if item.is_removed and item.address in ports}
        if len(self._silent) > REMOVED_PROXIES_MAX:
            self._silent.clear()
        self._silent -= probed
        self._silent |= {(node, address) for node, address in probed if address and ports[address] is Port.UNKNOWN}

    def _probe_timeout_s(self, verdict: Verdict) -> float:
        if verdict.is_removed and (verdict.node, verdict.address) not in self._silent:
            return REMOVED_PROXY_PROBE_S
        return FAILED_HOST_PROBE_S if verdict.status.reason is Reason.HOST_FAILED else UNUSED_PORT_PROBE_S

    async def _registered(self, scope: Scope) -> dict[str, list[ServiceInstance]]:
        """Return the affected proxies in the catalog, by node."""
        by_node: dict[str, list[ServiceInstance]] = {}
        for service in scope.services_in(self._datacenter.store):
            for row in scope.proxies_of(self._datacenter.store, service):
                by_node.setdefault(row.node, []).append(row)
            await pause()
        return by_node

    async def _round(
        self, request: CompareApplied, registered: dict[str, list[ServiceInstance]]
    ) -> dict[str, list[Verdict]]:
        """Return the verdicts by node."""
        others = (self._ask(*server, request) for server in self._other_servers())
        responses = await gather(self._reports.compare(request), *others)
        reported = _newest_reports([item for items in responses for item in items])
        removed = RemovedProxies(self._datacenter.store, time.time())
        scope = Scope(request.question)
        found = {}
        for node in {*registered, *reported, *removed.by_node} if request.nodes is None else request.nodes:
            store = self._datacenter.store
            rows = [row for row in registered.get(node, ()) if (node, row.id) in store.services.rows]
            statuses = reported.get(node, ())
            found[node] = [*verdicts_of(store, node, rows, statuses, self._age_s)]
            found[node] += verdicts_of_removed(store, node, removed, reported.get(node), scope)
            await pause()
        return found

    async def _ask(self, server: str, address: str, request: CompareApplied) -> list[NodeStatus]:
        """Return another server's reports. If it is down, its agents report elsewhere."""
        body = encode(OperatorRequest(request.spec.name, encode_rpc(request), forwarded=True))
        try:
            response = await self._ask_server(server, address, body, SERVER_TIMEOUT_S)
        except NodeError as error:
            log.debug("server: %s did not respond to %s: %s", server, request.spec.name, error)
            return []
        return msgspec.msgpack.decode(response, type=list[NodeStatus])

    def _result(
        self, question: GetEnforcement, origin: Origin, verdicts: list[Verdict], *, has_change: bool
    ) -> Enforcement:
        scope = Scope(question)
        services = {verdict.status.service for verdict in verdicts}
        leniency = {service: scope.leniency_of(self._datacenter.store, service) for service in services}
        enforced = 0
        problems = []
        for verdict in verdicts:
            status = verdict.status
            reason = status.reason
            if reason is None and status.is_running:
                reason = leniency[status.service] if has_change else Reason.NOT_REPLICATED
                enforced += reason is None
            if reason is not None:
                lag_s = round(status.lag_s, 1) if status.is_running else 0.0
                problem = ProxyProblem(verdict.node, status.id, status.service, reason, lag_s, status.has_report)
                problems.append(replace(problem, is_removed=verdict.is_removed, detail=status.detail))
        problems.sort(key=lambda problem: (problem.node, problem.id))
        return Enforcement(question.index if has_change else 0, origin, enforced, tuple(problems))


def _newest_reports(statuses: list[NodeStatus]) -> dict[str, tuple[ProxyStatus, ...]]:
    """Return each node's newest report. An agent that has changed servers has one on each."""
    oldest_first = sorted(statuses, key=lambda item: -item.age_s)
    processes = {item.node: item.process for item in oldest_first}
    in_order = sorted(statuses, key=lambda item: item.number)
    return {item.node: item.proxies for item in in_order if item.process == processes[item.node]}


def _state_of(verdict: Verdict) -> State | None:
    return None if (reason := verdict.status.reason) is None else reason.state


def _completed(verdict: Verdict, ports: dict[tuple[str, int], Port]) -> Verdict:
    return verdict if verdict.address is None else with_port(verdict, ports.get(verdict.address, Port.UNKNOWN))
