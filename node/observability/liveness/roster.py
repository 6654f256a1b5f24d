"""Reads the nodes that run an agent, and what `Verdict` needs to judge them. It works without a leader."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from node.backend.fairness.subtasks import gather
from node.backend.interface import Backend, Reads
from node.backend.protocol.consensus_rpcs import ProbedServer
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import GetKnownServers
from node.backend.selection.server_names import SERVER_SERVICE, node_names
from node.errors import NodeError, NoLeader, NoPath
from node.observability.liveness.verdict import Verdict, failed_nodes
from raftstate.model.rows.catalog import NODE_WARNING, WARNING, CatalogService, Check, Node
from raftstate.model.values.address import host_port

LOOKUP_TIMEOUT_S = 1.0
"""Timeout for cluster lookups whose results are optional in the response."""
ELECTION_WAIT_S = 1.5
"""A leader that is missing for less than this is no outage."""
NO_SERVER = "the servers have no leader, or this agent cannot reach them"

Probe = Callable[[], Awaitable[Sequence[ProbedServer]]]


class Roster(msgspec.Struct):
    """The nodes with an agent, by name. It lacks what could not be read in time."""

    nodes: dict[str, Node] = {}
    servers: dict[str, str] = {}
    """Their RPC addresses. These are not filtered by ACLs."""
    failed: frozenset[str] = frozenset()
    warnings: dict[str, list[str]] = {}
    is_filtered: bool = False

    def server_at(self, address: str) -> str:
        """Return the name of the server with an RPC address; empty if there is none."""
        return next((name for name, own in self.servers.items() if own == address), "")


async def lost_quorum(backend: Backend) -> str:
    """Return why there is no leader, or an empty string. Raises NoPath."""
    if backend.contact().known_leader:
        return ""
    try:
        async with asyncio.timeout(ELECTION_WAIT_S):
            await backend.query("catalog.datacenters")
    except NoLeader as error:
        return str(error).removeprefix("No cluster leader: ")
    except NoPath:
        raise  # nothing is known about the leader of an unreachable datacenter
    except NodeError, TimeoutError:
        return NO_SERVER
    return ""


async def read_roster(backend: Reads) -> Roster:
    """Return the last known members."""
    roster = Roster()
    with suppress(NodeError, TimeoutError):
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            known = await call_operator(backend, GetKnownServers())  # works without a leader or a token
            roster.servers = {server["Node"]: server["Address"] for server in known["Servers"]}
    with suppress(NodeError, TimeoutError):
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            await _add_catalog(roster, backend)
    return roster


async def _add_catalog(roster: Roster, backend: Reads) -> None:
    catalog = await backend.query("catalog.nodes", {}, mode="stale")
    agents = await backend.query("health.agents", {}, mode="stale")
    checks = {row.node: row for row in agents.decode(list[Check])}
    roster.nodes = {row.node: row for row in catalog.decode(list[Node]) if row.node in checks}
    roster.failed = failed_nodes(checks.values())
    roster.is_filtered = agents.filtered
    if roster.servers.keys() - roster.nodes.keys():
        roster.servers = await _by_node(backend, roster.servers)
    warnings = await backend.query("health.state", {"state": WARNING}, mode="stale")
    for row in warnings.decode(list[Check]):
        if row.check_id.startswith(NODE_WARNING):
            roster.warnings.setdefault(row.node, []).append(row.output)


async def _by_node(backend: Reads, servers: dict[str, str]) -> dict[str, str]:
    """Return the servers' addresses by node name. An agent knows servers only by the names in their certificates."""
    result = await backend.query("catalog.service", {"service": SERVER_SERVICE}, mode="stale")
    rows = result.decode(list[CatalogService])
    addresses = {row.node: host_port(row.service_address or row.address, row.service_port) for row in rows}
    names = node_names(servers.items(), addresses)
    return {names[id]: address for id, address in servers.items()}


async def judge(visible: Reads, unfiltered: Backend, observer: str, probe: Probe | None) -> tuple[Roster, Verdict]:
    """Return the members and their states. Raises NoPath."""
    roster, no_leader = await gather(read_roster(visible), lost_quorum(unfiltered))
    probes = await probe() if no_leader and probe is not None else ()
    named = [replace(item, node=roster.server_at(item.address) or item.node) for item in probes]
    return roster, Verdict(observer, roster.failed, no_leader, named)
