"""A busy client agent's second connection, which goes to the leader.

It only saves the hop through the agent's own server. Any server serves any call, so a request never waits for this
connection, and is repeated through the own server if it fails here. A paused leader cannot say that it was replaced,
so the own server announces each new one.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Any, cast

from node.backend.protocol.wire import LEADERS, decode
from node.backend.rpc.client import ClientConnection
from node.errors import NodeError
from node.tasks import wait_for_event
from proxy.net.jobs import rounds
from raftstate.backoff import Backoff

log = logging.getLogger("lictor.rpc")

PERIOD_S = 5.0
BUSY_CALLS = 50
"""This many calls in one period make an agent *busy*. They save about as much CPU time as a handshake costs."""
IDLE_CALLS = 10
"""The connection is closed after a period with fewer calls."""
CHECK_S = 0.25
SILENCE_S = 0.75
"""If a call is in flight and nothing has arrived for `CHECK_S`, the leader has this long to answer a ping. So a lost
route delays the calls in flight by at most 1.25 s."""
RETRY_S_MIN = 1.0
RETRY_S_MAX = 60.0
"""The backoff after a failure. Its jitter also spreads the agents' handshakes with a new leader."""


class LeaderLink:
    """Its two jobs, `follow_leader` and `maintain_connection`, do nothing until the agent is busy."""

    def __init__(
        self, own_server: Callable[[], ClientConnection | None], dial: Callable[[str], Awaitable[ClientConnection]]
    ) -> None:
        """``dial`` connects to a server by name, and raises NodeError."""
        self._own_server = own_server
        self._dial = dial
        self._loop = asyncio.get_running_loop()
        self.is_offered = False
        """Whether the own server announces leaders."""
        self._leader = ""
        """The last one that the own server has announced; empty if that is the server itself."""
        self._announced = asyncio.Event()
        self._connection: ClientConnection | None = None
        self._is_outdated = False
        """Whether the certificate was renewed since the last dial began."""
        self._backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        self._calls = 0
        self._period_ends_at = 0.0
        self._became_busy = asyncio.Event()

    def connection_for_call(self) -> ClientConnection | None:
        """Count a call that the leader must serve, and return the connection to it if there is one."""
        if not self.is_offered:
            return None
        connection = self._connection
        if connection is None and (now := self._loop.time()) >= self._period_ends_at:
            self._start_period(now)
        self._calls += 1
        if self._calls == BUSY_CALLS:
            self._became_busy.set()
        if connection is None or connection.closed or connection.is_draining:
            return None
        return connection if connection.peer.node == self._leader else None

    def _start_period(self, now: float) -> None:
        self._calls = 0
        self._period_ends_at = now + PERIOD_S

    async def _until_busy(self) -> None:
        while self._calls < BUSY_CALLS or self._loop.time() >= self._period_ends_at:
            self._became_busy.clear()
            await self._became_busy.wait()

    def reconnect(self) -> None:
        """Stop using the connection, because this node has a new certificate. Calls in flight finish."""
        self._is_outdated = True
        if self._connection is not None:
            self._connection.drain()

    async def follow_leader(self) -> None:
        """Once the agent is busy, receive the own server's announcements for as long as it is connected."""
        for _ in rounds():
            await self._until_busy()
            try:
                if self.is_offered and (server := self._own_server()) is not None:
                    async with aclosing(cast(Any, server.stream(LEADERS, b"", resumable=True))) as leaders:
                        async for body in leaders:
                            self._set_leader(decode(body, str), server.peer.node)
            except NodeError as error:
                log.debug("rpc: the announcements of leaders have ended: %s", error)
            finally:
                self._leader = ""
            await asyncio.sleep(RETRY_S_MIN)

    def _set_leader(self, leader: str, own_server: str) -> None:
        self._leader = "" if leader == own_server else leader
        self._backoff.reset()
        self._announced.set()
        if self._connection is not None and self._connection.peer.node != leader:
            self._connection.abort()  # it may be paused or partitioned, and its calls must not wait for it

    async def maintain_connection(self) -> None:
        """Keep a connection to the leader while the agent is busy."""
        for _ in rounds():
            await self._until_busy()
            self._announced.clear()
            if not self._leader:
                await self._announced.wait()
            elif not await self._use(self._leader):
                await wait_for_event(self._announced, self._backoff.next_s())
                await asyncio.sleep(self._backoff.delay_s(0))

    async def _use(self, leader: str) -> bool:
        """Connect, and return when the connection has ended: True if it was no longer needed."""
        self._is_outdated = False
        try:
            connection = await self._dial(leader)
        except NodeError as error:
            level = logging.DEBUG if self._backoff.retries else logging.INFO
            log.log(level, "rpc: requests keep going to the leader through this agent's server: %s", error)
            return False
        try:
            if self._is_outdated or leader != self._leader:
                return True
            log.debug("rpc: calling the leader %s directly", leader)
            self._connection = connection
            await self._watch(connection)
            return connection.is_draining
        finally:
            self._connection = None
            connection.abort()

    async def _watch(self, connection: ClientConnection) -> None:
        """Return when a connection is closed or silent. Drain it when it is idle."""
        while not connection.closed:
            await asyncio.sleep(CHECK_S)
            now = self._loop.time()
            if now >= self._period_ends_at:
                if self._calls < IDLE_CALLS or not self._leader:
                    connection.drain()
                self._start_period(now)
            if connection.has_calls and now - connection.last_read_at >= CHECK_S and not await _responds(connection):
                log.info("rpc: the leader %s does not respond: using this agent's server", connection.peer.node)
                return


async def _responds(connection: ClientConnection) -> bool:
    with suppress(TimeoutError, ConnectionError):
        async with asyncio.timeout(SILENCE_S):
            await connection.ping()
            return True
    return connection.closed or connection.is_busy_with_transfer(SILENCE_S)
