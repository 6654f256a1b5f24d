"""Assigns the health checks of external nodes to agents, and writes their results.

An agent can write only the results of the checks assigned to it, so its certificate is sufficient authorization.
"""

import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, NamedTuple

from msgspec.structs import replace

from node.backend.interface import Applied
from node.backend.protocol.external_rpcs import (
    NO_AGENT,
    AssignedCheck,
    AssignedChecks,
    ExternalCheck,
    ExternalNode,
    GetAssignedChecks,
    ListExternal,
    RemoveInstance,
    ReportResult,
)
from node.backend.selection.external_checks import (
    EXTERNAL_NODE,
    EXTERNAL_PROBE,
    NODE_HEALTH,
    PING,
    CheckAssigner,
    Checker,
    capabilities_of,
    host_capabilities,
    is_runnable,
    is_set,
    required_capabilities,
)
from node.backend.selection.server_names import SERVER_SERVICE
from node.errors import BadRequest, Refused
from raftstate.model.rows.catalog import CRITICAL, PASSING, SERF_HEALTH, STATUSES, Check, Node, is_awaited
from raftstate.model.wire import from_fields_of
from raftstate.state.catalog_tables import INSTANCE_LIST
from raftstate.state.commands import DeregisterService, Txn, TxnCheck
from raftstate.state.store import Store

log = logging.getLogger("lictor.external")

ESM_SERVICE = "consul-esm"
"""While a service with this name or this ``external-source`` is healthy, it runs the checks instead of the agents."""
PAUSE_FACTOR = 200
PAUSE_S_MAX = 3.0
"""Throttling of catalog reads, as in `node.server.duties.liveness.MonitoredNodes`."""
NO_PING_REASON = "no agent may send ICMP: allow it with the sysctl net.ipv4.ping_group_range"
NOT_RUNNABLE_REASON = "it defines no HTTP, TCP, UDP, GRPC or H2PING check that an agent could run"

_PING = frozenset((PING,))


class _Assignment(NamedTuple):
    """A check of an external node and the agent that runs it, or the reason why no agent does."""

    check: Check
    agent: str = ""
    unassigned_reason: str = ""


class _NodeChecks(NamedTuple):
    """An external node with its checks, by id."""

    node: Node
    checks: dict[str, _Assignment]


class ExternalChecks:
    """The checks of external nodes. ``apply`` writes to the cluster's state."""

    def __init__(self, store: Callable[[], Store], apply: Callable[..., Awaitable[Applied]]) -> None:
        self._store = store
        self._apply = apply
        self._catalog_version: tuple[Any, ...] = ()
        self._next_read_at = 0.0
        self._nodes: dict[str, _NodeChecks] = {}
        self._assigner = CheckAssigner(())
        self._versions: dict[str, str] = {}
        """By agent; agents without checks have no entry."""

    def version(self, agent: str) -> str:
        """Return the version of an agent's assigned checks; empty if it has none."""
        self._refresh()
        return self._versions.get(agent, "")

    # -- RPCs ------------------------------------------------------------------------------------------------------

    async def assigned(self, request: GetAssignedChecks) -> AssignedChecks:
        """Return the checks assigned to an agent."""
        if not (version := self.version(request.by)):
            return AssignedChecks()
        assignments = ((node.node.address, check) for node in self._nodes.values() for check in node.checks.values())
        return AssignedChecks(
            version,
            tuple([AssignedCheck(address, item.check) for address, item in assignments if item.agent == request.by]),
        )

    async def record_result(self, request: ReportResult) -> bool:
        """Write a result if it has changed. Raises Refused if the check is not assigned to the agent."""
        if request.status not in STATUSES:
            raise BadRequest(f"{request.spec.name}: status must be one of {', '.join(STATUSES)}")
        check = self._assigned_to(request.node, request.check_id, request.by)
        if (check.status, check.output) == (request.status, request.output):
            return True
        if check.status != request.status:
            log.info(
                "%s: check %s is now %s, reported by %s", request.node, request.check_id, request.status, request.by
            )
        row = replace(check, status=request.status, output=request.output)
        applied = await self._apply(Txn((TxnCheck("cas", row, check.modify_index),)))
        return not applied.unwrap()["Errors"]

    async def remove(self, request: RemoveInstance) -> bool:
        """Deregister an instance whose check is critical and sets ``DeregisterCriticalServiceAfter``."""
        check = self._assigned_to(request.node, request.check_id, request.by)
        allowed = check.definition.get("DeregisterCriticalServiceAfter")
        if not (check.service_id and allowed and check.status == CRITICAL):
            return False
        log.warning("%s: deregistered %s: %s was critical for too long", request.node, check.service_id, check.name)
        return bool((await self._apply(DeregisterService(request.node, check.service_id))).unwrap())

    async def list_nodes(self, request: ListExternal) -> list[ExternalNode]:
        """Return all external nodes."""
        self._refresh()
        return [
            ExternalNode(name, item.node.address, tuple(map(_external_check, item.checks.values())))
            for name, item in sorted(self._nodes.items())
        ]

    def _assigned_to(self, node: str, check_id: str, agent: str) -> Check:
        """Return the current state of a check. Raises Refused if it is assigned to another agent."""
        self._refresh()
        assignment = self._nodes[node].checks.get(check_id) if node in self._nodes else None
        if assignment is None or not agent or assignment.agent != agent:
            raise Refused(f"check {check_id!r} of {node!r} is not assigned to {agent!r}", http_status=403)
        existing: Check | None = self._store().checks.rows.get((node, check_id))
        return existing or assignment.check

    # -- reading the catalog ---------------------------------------------------------------------------------------

    def _refresh(self) -> None:
        """Reread the catalog if it has changed and the last read is old enough."""
        now = time.monotonic()
        store = self._store()
        changed = [store.changed_at((family,)) for family in ("nodes", "checks", INSTANCE_LIST)]
        catalog_version = (id(store), *changed)
        if now < self._next_read_at or catalog_version == self._catalog_version:
            return
        self._catalog_version = catalog_version
        self._nodes = {item.node.node: item for item in self._assign_all(store)}
        self._versions = _versions(self._nodes.values())
        self._next_read_at = time.monotonic() + min(PAUSE_S_MAX, PAUSE_FACTOR * (time.monotonic() - now))

    def _assign_all(self, store: Store) -> Iterator[_NodeChecks]:
        checks = store.checks.rows
        external = [
            row
            for row in store.nodes.rows.values()
            if is_set(row.meta, EXTERNAL_NODE) and (row.node, SERF_HEALTH) not in checks
        ]
        if not external:
            return
        esm_service = _healthy_esm(store)
        checkers = () if esm_service else tuple(_checkers(store))
        if self._assigner.checkers != checkers:
            self._assigner = CheckAssigner(checkers)
        for node in external:
            existing = store.checks.by_node.get(node.node, {}).values()
            assignments = _assign_checks(
                node, {check.check_id: check for check in existing}, self._assigner, esm_service
            )
            yield _NodeChecks(node, {item.check.check_id: item for item in assignments})


def _assign_checks(
    node: Node, checks_by_id: dict[str, Check], assigner: CheckAssigner, esm_service: str
) -> Iterator[_Assignment]:
    """Yield the checks of an external node, each with its assigned agent."""
    default_checker = assigner.checker_of(node.node)
    unassigned_reason = f"the service {esm_service} runs it" if esm_service else NO_AGENT
    if is_set(node.meta, EXTERNAL_PROBE) and node.address:
        ping = checks_by_id.pop(NODE_HEALTH, None) or Check(node.node, NODE_HEALTH, "External Node Status", status="")
        ping_capabilities = _PING | host_capabilities(node.address)
        agent = assigner.checker_of(node.node, ping_capabilities) or assigner.checker_of(node.node, _PING)
        ping_reason = NO_PING_REASON if default_checker else unassigned_reason
        yield _Assignment(ping, agent, "" if agent else ping_reason)
    for check in checks_by_id.values():
        if is_runnable(check.definition):
            agent = assigner.checker_of(node.node, required_capabilities(check.definition)) or default_checker
            yield _Assignment(check, agent, "" if agent else unassigned_reason)
        else:
            yield _Assignment(check, unassigned_reason=NOT_RUNNABLE_REASON)


def _checkers(store: Store) -> Iterator[Checker]:
    """Yield the live agents that run external checks."""
    servers = {row.node for row in store.services.by_name.get(SERVER_SERVICE, {}).values()}
    for row in store.nodes.rows.values():
        if capabilities := capabilities_of(row.meta):
            serf_check = store.checks.rows.get((row.node, SERF_HEALTH))
            if serf_check is not None and serf_check.status == PASSING and not is_awaited(serf_check):
                yield Checker(row.node, capabilities, row.node in servers)


def _healthy_esm(store: Store) -> str:
    """Return the service of a healthy consul-esm; empty if there is none."""
    for name, rows in store.services.by_name.items():
        if name != ESM_SERVICE and next(iter(rows.values())).meta.get("external-source") != ESM_SERVICE:
            continue
        for key, row in rows.items():
            groups = store.checks.node_level.get(row.node, {}), store.checks.by_instance.get(key, {})
            if all(check.status == PASSING for group in groups for check in group.values()):
                return name
    return ""


def _versions(nodes: Iterable[_NodeChecks]) -> dict[str, str]:
    """Return the version of each agent's assignment.

    Versions differ between servers, so an agent fetches its checks again when it moves to another server.
    """
    totals: dict[str, int] = {}
    for node, checks in nodes:
        for check_id, item in checks.items():
            if item.agent:
                check_hash = hash((node.node, check_id, node.modify_index, item.check.modify_index))
                totals[item.agent] = totals.get(item.agent, 1) + check_hash
    return {agent: f"{total & 0xFFFFFFFFFFFFFFFF:016x}" for agent, total in totals.items()}


def _external_check(assignment: _Assignment) -> ExternalCheck:
    return from_fields_of(
        ExternalCheck,
        assignment.check,
        service=assignment.check.service_name,
        checked_by=assignment.agent,
        why=assignment.unassigned_reason,
    )
