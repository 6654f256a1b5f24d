"""Listens between the apps and their sidecars.

Before an app starts, its launcher sends one line of JSON to `Relay.port`, with its service and the address of each
upstream. The response has the addresses that the app gets instead.
"""

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial

from pytest_lictor.background import BackgroundLoop
from pytest_lictor.endpoint import Endpoint
from pytest_lictor.explore.calls import CONNECT, Edge, Faults, Operation, RecordedCall, Status
from pytest_lictor.explore.connection import Connection, reset
from pytest_lictor.explore.recording import Recording

HOST = "127.0.0.1"
QUIET_S = 0.05
"""A run is over when no call has begun for this long, because apps also make calls after they respond."""
_QUIET_WAIT_S = 0.5
_REPLY_WAIT_S = 2.0
_UNRECORDED_MAX = 1000

Handler = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class Relay:
    """The test's thread calls the public methods. All else happens on an event loop in another thread."""

    def __init__(self) -> None:
        self.edges: set[Edge] = set()
        """The upstreams that it relays."""
        self.opaque: dict[Edge, str] = {}
        """Why it could not follow some connection to an upstream."""
        self._recordings: list[Recording] = []
        self._unrecorded: dict[tuple[Edge, str], RecordedCall] = {}
        self._is_closed = False
        self._last_call_at = 0.0
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._connections: set[Connection] = set()
        self._loop = BackgroundLoop()
        self.port = self._loop.run(self._listen(self._register))

    def start(self, faults: Faults) -> Recording:
        """Count calls from now on, and inject these faults."""
        recording = Recording(faults)
        self._recordings = [*self._recordings, recording]
        return recording

    def record(self, call: RecordedCall) -> None:
        """Add a call that does not pass the relay."""

        async def add() -> None:
            for recording in self._recordings:
                recording.add(call)

        if self._recordings:
            self._loop.run(add())

    def unrecorded_calls(self) -> list[RecordedCall]:
        """Return a call for each name that has occurred outside of recordings."""
        return list(self._unrecorded.values())

    def forget_calls(self) -> None:
        self._unrecorded = {}

    def wait_for_faults(self, recording: Recording, timeout_s: float) -> None:
        """Wait for the faults that may still happen, and then until the apps are quiet."""
        self._wait_while(lambda: recording in self._recordings and recording.awaits_call, timeout_s)
        self._wait_while(lambda: recording in self._recordings and recording.awaits_reply, _REPLY_WAIT_S)
        started = time.monotonic()
        while (left_s := max(started, self._last_call_at) + QUIET_S - time.monotonic()) > 0:
            if time.monotonic() - started > _QUIET_WAIT_S:
                return
            time.sleep(left_s)

    @staticmethod
    def _wait_while(condition: Callable[[], bool], timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while condition() and time.monotonic() < deadline:
            time.sleep(QUIET_S / 5)

    def stop(self, recording: Recording | None = None) -> None:
        """End a recording, or all of them, and reset the calls that hang."""
        self._recordings = [other for other in self._recordings if recording not in (other, None)]
        if not self._is_closed:
            self._loop.run(self._end_hangs())

    def close(self) -> None:
        self.stop()
        self._is_closed = True
        self._loop.run(self._close())
        self._loop.close()

    async def _end_hangs(self) -> None:
        for connection in self._connections:
            connection.end_hang()

    async def _close(self) -> None:
        for server in self._servers:
            server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _listen(self, handle: Handler) -> int:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer):
                await handle(reader, writer)

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.create_task(serve(reader, writer))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        server = await asyncio.start_server(accept, HOST, 0)
        self._servers.append(server)
        return int(server.sockets[0].getsockname()[1])

    async def _register(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ValueError, KeyError, TypeError, OSError):  # not a launcher
            app = json.loads(await reader.readline())
            addresses = {}
            for name, address in app["upstreams"].items():
                edge = Edge(app["service"], name)
                port = await self._listen(partial(self._relay, edge, Endpoint.parse(address).port))
                addresses[name] = f"{HOST}:{port}"
                self.edges.add(edge)
            writer.write(json.dumps(addresses).encode() + b"\n")

    async def _relay(self, edge: Edge, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if any(edge in recording.outages for recording in self._recordings):
            self._begin(edge, CONNECT)
            reset(writer)
            return
        try:
            upstream = await asyncio.open_connection(HOST, port)
        except OSError:
            self._begin(edge, CONNECT).end(Status.FAILED, "the sidecar does not listen")
            reset(writer)
            return
        give_up = partial(self.opaque.__setitem__, edge)
        connection = Connection((reader, writer), upstream, partial(self._begin, edge), give_up)
        self._connections.add(connection)
        try:
            await connection.run()
        finally:
            self._connections.discard(connection)

    def _begin(self, edge: Edge, operation: Operation) -> RecordedCall:
        self._last_call_at = time.monotonic()
        call = RecordedCall(edge, operation)
        for recording in self._recordings:
            recording.add(call)
        if not self._recordings and len(self._unrecorded) < _UNRECORDED_MAX:
            self._unrecorded.setdefault((edge, operation.name), call)
        return call
