"""The reverse connections of a datacenter behind NAT: its servers open them, and the other side sends the calls."""

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable
from functools import partial

from node.backend.rpc.client import handshake
from node.backend.rpc.server import ServerConnection
from node.errors import NodeError
from node.jobs import ServerJob
from node.multicluster.federation.link import BACKOFF, DIAL_TIMEOUT_S
from node.security.tls.contexts import ALPN_LINK
from node.tasks import Tasks, wait_for_event
from proxy.net.jobs import record_success, rounds
from raftstate.model.rows.link import Link, LinkServer
from raftstate.transport.link import server_address

log = logging.getLogger("lictor.federation")

SILENCE_S = 4.0
"""The other side pings once a second, so a connection that has been silent for this long is replaced."""
REMOVED_ATTEMPTS_MAX = 5
"""A removed datacenter cannot connect to this one to learn of its removal, so it gets one more connection."""

Serve = Callable[[Link, str, Callable[[], None]], ServerConnection]
"""Takes the link, the server's name and a callback for the connection's end; returns the connection's protocol."""


class ReverseConnections:
    """Keeps a reverse connection to each server of the other datacenters."""

    def __init__(self, context: Callable[[Link], ssl.SSLContext], serve: Serve, tasks: Tasks) -> None:
        self._context = context
        self._serve = serve
        self._tasks = tasks
        self._rows: dict[str, Link] = {}
        self._running: dict[tuple[str, LinkServer], asyncio.Task[None]] = {}

    def update(self, rows: Iterable[Link]) -> None:
        """Follow a change of the links, including the removed ones."""
        self._rows = {row.key: row for row in rows}
        known = {(key, server) for key, row in self._rows.items() for server in row.servers}
        wanted = {target for target in known if not self._rows[target[0]].removed}
        for target in self._running.keys() - known:
            self._running.pop(target).cancel()
        for target in wanted - self._running.keys():
            self._running[target] = self._tasks.start_job(
                ServerJob.FEDERATION_REVERSE_LINK, partial(self._maintain, *target)
            )

    async def _maintain(self, key: str, server: LinkServer) -> None:
        failures = 0
        for _ in rounds():
            was_removed = self._rows[key].removed
            try:
                failures = 0 if await self._hold(key, server) else failures + 1
            except NodeError as error:
                failures += 1
                log.debug("federation: no reverse connection to datacenter %s: %s", key, error)
            if was_removed and self._rows[key].removed and not 0 < failures < REMOVED_ATTEMPTS_MAX:
                del self._running[key, server]
                return
            await asyncio.sleep(BACKOFF.delay_s(failures))

    async def _hold(self, key: str, server: LinkServer) -> bool:
        """Serve one connection until it ends; return whether it was used."""
        row = self._rows[key]
        ended = asyncio.Event()
        loop = asyncio.get_running_loop()
        tls = await handshake(
            server_address(server.address), self._context(row), row.name,
            expect_node=server.name, timeout_s=DIAL_TIMEOUT_S, protocol=ALPN_LINK,
        )  # fmt: skip
        connection = tls.attach(self._serve(row, server.name, ended.set))
        try:
            while not await wait_for_event(ended, SILENCE_S) and loop.time() < connection.last_read_at + SILENCE_S:
                record_success()
        finally:
            connection.abort()
        return connection.last_read_at > 0
