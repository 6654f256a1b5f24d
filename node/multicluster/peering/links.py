"""All peer links of one server: keeps them in sync with the peerings table, and routes reads to them.

A peer may reach only some of this cluster's servers, for example through a load balancer. A server without a
connection of its own sends its reads through one that has.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from node.backend.interface import QUERY_TIMEOUT_S
from node.backend.protocol.peering_rpcs import PeerLinkStatus
from node.backend.protocol.wire import decode, encode
from node.backend.rpc.client import ClientConnection
from node.backend.rpc.listener import LinkEndpoint
from node.backend.rpc.methods import Call
from node.config.settings import SERVER
from node.errors import NodeError, NoPath, PkiError, Refused, Unreachable
from node.jobs import ServerJob
from node.multicluster.peering.connections import DIAL_TIMEOUT_S
from node.multicluster.peering.importing import Imports
from node.multicluster.peering.link import PeerLink
from node.multicluster.peering.messages import ALL_LINKS, QUERY, REPORTS, WATCH, LinkReport, PeerRequest, fingerprint
from node.multicluster.peering.own_cluster import OwnCluster
from node.multicluster.peering.upkeep import Upkeep
from node.security.tls.contexts import PEERING_ORIGIN, REVERSE_SUFFIX
from node.tasks import Tasks, wait_for_event
from proxy.net.jobs import record_success, rounds
from raftstate.errors import RaftError
from raftstate.model.rows.peering import ExportedService, Peering
from raftstate.model.values.clusters import peer_of
from raftstate.model.values.times import format_time
from raftstate.state.exports import exported_to

log = logging.getLogger("lictor.peering")

CHECK_INTERVAL_S = 0.5
REPORT_TIMEOUT_S = 1.0
RECONNECT_WAIT_S = 0.5
"""How long reads wait for a link that has just gone down."""

OtherServers = Callable[[], list[Callable[[], Awaitable[ClientConnection]]]]
"""Returns a function for each of this cluster's other servers, which connects to it."""


class _Entry:
    """A link, and what this server knows about it beyond its own connections."""

    def __init__(self, link: PeerLink, upkeep: Upkeep) -> None:
        self.link = link
        self.upkeep = upkeep
        self.relay: tuple[ClientConnection, LinkReport] | None = None
        """Another server of this cluster that has a connection."""
        self.imported: list[str] = []
        self.up_at = asyncio.get_running_loop().time()
        self.wait_until = self.up_at + DIAL_TIMEOUT_S
        """Until when reads wait for a connection instead of failing."""
        self.logged_up = False
        self.changed = asyncio.Event()
        self.tasks: list[asyncio.Task[None]] = []

    def report(self) -> LinkReport | None:
        """Return the state of the link; None if it is down."""
        if self.link.best() is not None:
            return self.link.report()
        return None if self.relay is None or self.relay[0].closed else self.relay[1]

    def wake(self) -> None:
        changed = self.changed
        self.changed = asyncio.Event()
        changed.set()


def _identity(row: Peering) -> tuple[Any, ...]:
    """Return the fields whose change requires new connections."""
    return row.peer_id, row.trust_domain, row.deleted_at


class PeerLinks:
    """One server's links to its peers."""

    def __init__(self, own: OwnCluster, other_servers: OtherServers) -> None:
        self._own = own
        self._other_servers = other_servers
        self._tasks = Tasks("peer links")
        self._entries: dict[str, _Entry] = {}
        """By the ID of the peering."""
        methods = own.local.methods
        methods.add_immediate(REPORTS, self._reports)
        methods.add(QUERY, self._relay_query)
        methods.add_stream(WATCH, self._relay_watch)
        self._tasks.start_job(ServerJob.PEERING_RELAYS, self._follow_other_servers)

    async def close(self) -> None:
        """Close all connections."""
        for id in tuple(self._entries):
            self._remove(id)
        await self._tasks.close()

    def sync(self) -> None:
        """Follow a change of the peerings, or of this server's certificate."""
        rows = {**self._own.tombstones(), **{row.id: row for row in self._own.rows().values() if row.is_established}}
        for id, entry in tuple(self._entries.items()):
            if id not in rows or _identity(rows[id]) != _identity(entry.link.row):
                self._remove(id)
        for id, row in rows.items():
            if id in self._entries:
                _log_incarnations(self._entries[id].link.row, row)
                self._entries[id].link.update(row)
            else:
                self._add(row)

    def _add(self, row: Peering) -> None:
        link = PeerLink(self._own, row, self._tasks, lambda: self._on_change(entry))
        entry = _Entry(link, Upkeep(self._own, link))
        self._entries[row.id] = entry
        entry.tasks.append(self._tasks.start_job(ServerJob.PEERING_UPKEEP, partial(self._keep_up, entry)))
        if row.is_established:
            entry.tasks.append(self._tasks.start_job(ServerJob.PEERING_IMPORTS, partial(self._follow_imports, entry)))

    def _remove(self, id: str) -> None:
        entry = self._entries.pop(id)
        entry.link.close()
        for task in entry.tasks:
            task.cancel()
        entry.wake()

    def _on_change(self, entry: _Entry) -> None:
        now = asyncio.get_running_loop().time()
        if entry.report() is None and now < entry.up_at + 2 * CHECK_INTERVAL_S:
            entry.wait_until = max(entry.wait_until, now + RECONNECT_WAIT_S)
        entry.wake()

    async def _keep_up(self, entry: _Entry) -> None:
        loop = asyncio.get_running_loop()
        name = entry.link.row.name
        for _ in rounds():
            await wait_for_event(entry.changed, CHECK_INTERVAL_S)
            if entry.report() is not None:
                entry.up_at = loop.time()
                entry.wait_until = entry.up_at
                if not entry.logged_up and entry.link.row.is_established:
                    entry.logged_up = True
                    log.info("peering: the link to the peer %s is up", name)
            elif entry.logged_up and loop.time() > entry.up_at + DIAL_TIMEOUT_S:
                entry.logged_up = False
                log.warning("peering: the link to the peer %s is down: %s", name, _cause(entry))
            try:
                await entry.upkeep.run_once()
            except NodeError as error:
                log.debug("peering: cannot update the peering %s yet: %s", name, error)

    async def _follow_imports(self, entry: _Entry) -> None:
        """Keep the list of imported services current, so that a status request never waits for the peer."""
        backend = self._own.local.backend.peer(entry.link.row.name)
        while True:
            with suppress(NodeError):
                async with aclosing(cast(Any, backend.subscribe("peering.exports"))) as events:
                    async for event in events:
                        for rows in event.decode(list[ExportedService]).values():
                            entry.imported = [row.name for row in rows]
                        record_success()
            await wait_for_event(entry.changed, 2 * CHECK_INTERVAL_S)

    # -- reads -----------------------------------------------------------------------------------------------------

    async def connection(self, cluster: str) -> Imports:
        """Return the connection for reading from ``peer:NAME``. Raises NoPath."""
        loop = asyncio.get_running_loop()
        while True:
            row = self._own.rows().get(peer_of(cluster))
            if row is None or not row.is_established:
                raise NoPath.unknown(cluster)
            if row.id not in self._entries:
                self.sync()
            entry = self._entries[row.id]
            if (best := entry.link.best()) is not None:
                return Imports(cluster, best[0])
            if entry.relay is not None and not entry.relay[0].closed:
                return Imports(cluster, entry.relay[0], row.id)
            if not await wait_for_event(entry.changed, max(0.0, entry.wait_until - loop.time())):
                raise NoPath.unreachable(cluster, _cause(entry))

    def endpoint(self, origin: str) -> LinkEndpoint:
        """Return how to accept a connection that names a peering in its ALPN values. Raises PkiError."""
        entry = self._entries.get(origin.removeprefix(PEERING_ORIGIN).removesuffix(REVERSE_SUFFIX))
        if entry is None or entry.link.row.dials:
            raise PkiError("it is a server of another cluster, for a peering that does not exist here")
        return entry.link.endpoint(reverse=origin.endswith(REVERSE_SUFFIX))

    # -- through the other servers -----------------------------------------------------------------------------------

    async def _follow_other_servers(self) -> None:
        loop = asyncio.get_running_loop()
        for _ in rounds():
            await asyncio.sleep(CHECK_INTERVAL_S)
            entries = [entry for entry in self._entries.values() if entry.link.row.is_established]
            is_needed = any(entry.link.best() is None or entry.link.row.copies for entry in entries)
            asked_at = loop.time()
            responses = await asyncio.gather(*map(_ask_for_reports, self._other_servers())) if is_needed else []
            for entry in entries:
                id = entry.link.row.id
                had_relay = entry.relay is not None
                reports = [(item[0], item[1][id]) for item in responses if item and id in item[1]]
                entry.relay = next((item for item in reports if item[1].is_up), None)
                for _, report in reports:
                    for incarnation, (server, age_s) in report.sightings.items():
                        ancestors = report.ancestors.get(incarnation, ())
                        entry.link.sightings.record(incarnation, server, asked_at - age_s, loop.time(), ancestors)
                if had_relay != (entry.relay is not None):
                    entry.wake()

    def _reports(self, call: Call) -> bytes:
        _require_server(call)
        reports = {id: entry.link.report() for id, entry in self._entries.items()}
        return encode({id: report for id, report in reports.items() if report.is_up or call.body == ALL_LINKS})

    def _relayed(self, call: Call) -> tuple[ClientConnection, bytes]:
        """Return where to send another server's request. That server validates the response."""
        _require_server(call)
        request = decode(call.body, PeerRequest)
        entry = self._entries.get(request.relay_to)
        if entry is None or (best := entry.link.best()) is None:
            raise Unreachable(f"{self._own.local.node.name} has lost its connection to the peer")
        return best[0], encode(replace(request, relay_to=""))

    async def _relay_query(self, call: Call) -> bytes:
        connection, body = self._relayed(call)
        return await connection.call(QUERY, body, min(call.remaining_s(), QUERY_TIMEOUT_S))

    async def _relay_watch(self, call: Call) -> AsyncGenerator[bytes]:
        connection, body = self._relayed(call)
        async with aclosing(cast(Any, connection.stream(WATCH, body))) as items:
            async for item in items:
                yield item

    # -- state -----------------------------------------------------------------------------------------------------

    def without_node_ca(self) -> list[str]:
        """Return the peers that are not known to have stored this cluster's current node CAs."""
        lagging = []
        for entry in self._entries.values():
            row = entry.link.row
            report = entry.report()
            with suppress(NodeError, RaftError):
                if row.deleted_at or (report and report.acknowledged == fingerprint(self._own.describe(row))):
                    continue
            lagging.append(row.name)
        return lagging

    def statuses(self) -> dict[str, PeerLinkStatus]:
        """Return the state of each established peering's link, by ID."""
        return {id: self._status(entry) for id, entry in self._entries.items() if entry.link.row.is_established}

    def _status(self, entry: _Entry) -> PeerLinkStatus:
        current = entry.report()
        report = current or entry.link.report()
        link = entry.link
        seen = link.sightings.recent(asyncio.get_running_loop().time())
        return {
            "Up": current is not None,
            "RTTMs": round(report.rtt_s * 1000, 3) if current else 0.0,
            "DownForMs": 0 if current else int((asyncio.get_running_loop().time() - entry.up_at) * 1000),
            "LastError": entry.upkeep.problem if current else _cause(entry),
            "LastHeartbeat": _timestamp(report.heartbeat_at),
            "LastReceive": _timestamp(report.received_at),
            "LastSend": _timestamp(report.sent_at),
            "ImportedServices": entry.imported,
            "ExportedServices": exported_to(self._own.local.store(), entry.link.row.name),
            "Copies": [
                {"ClusterID": id, "Server": item.server} for id, item in seen.items() if id in link.row.copies
            ],
            "IsCopy": link.is_copy,
        }


def _log_incarnations(old: Peering, new: Peering) -> None:
    if old.incarnations and new.incarnations and old.incarnations != new.incarnations:
        log.warning("peering: the peer %s is now the cluster %s", new.name, new.incarnations[-1])
    for id in set(new.copies) - set(old.copies):
        log.warning("peering: ignoring the cluster %s, which is a copy of the peer %s", id, new.name)


def _cause(entry: _Entry) -> str:
    if entry.link.is_copy:
        return "it follows another cluster, of which this one is a copy"
    if entry.link.row.dials:
        return entry.link.error or "no connection yet"
    return "none of its servers is connected" + (f": {entry.link.error}" if entry.link.error else "")


def _timestamp(at: float) -> str:
    return format_time(at) if at else ""


def _require_server(call: Call) -> None:
    if call.peer.role != SERVER:
        raise Refused("only servers may use another server's link to a peer", http_status=403)


async def _ask_for_reports(
    connect: Callable[[], Awaitable[ClientConnection]],
) -> tuple[ClientConnection, dict[str, LinkReport]] | None:
    try:
        async with asyncio.timeout(REPORT_TIMEOUT_S):
            connection = await connect()
            return connection, decode(
                await connection.call(REPORTS, ALL_LINKS, REPORT_TIMEOUT_S), dict[str, LinkReport]
            )
    except NodeError, TimeoutError:
        return None
