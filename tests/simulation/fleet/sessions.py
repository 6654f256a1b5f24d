"""Sends calls through real session pools to a proxy that has a CPU quota, and is paused once.

The network is a perfect LAN, and a TLS handshake is only its CPU time. A direct call would not fail at all.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

from proxy.clusters import session_pool
from proxy.clusters.session_pool import SessionPool
from proxy.errors import ConnectFailed
from proxy.identity.contexts import HandshakeResult
from proxy.identity.peer import Revoked
from proxy.mux import ALPN
from proxy.mux.core import MuxCore, MuxStream
from proxy.mux.session import MuxSession
from proxy.net.poller import Poller
from proxy.net.tasks import Tasks
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.sidecar import Endpoint, Key, key_of
from raftstate.model.values.identity import Identity
from tests.simulation.fleet.cases import RECOVERY_S, Host
from tests.simulation.fleet.clock import CLOCK, START, Loop
from tests.simulation.fleet.properties import RECOVERY_ERRORS, RECOVERY_SESSIONS, Measures

WARM_S = 8.0
CHECKED_S = 8.0
SWEEP_S = 30.0
SMALL_READ_CALLS = 0.1
"""The CPU time of a read without a request, such as a ping, as a part of a call's."""
ACCEPT_CALLS = 2.0
"""The CPU time to accept a connection and close it again."""
REQUEST = b"request"


def measure(host: Host, seed: int) -> Measures:
    CLOCK.now = START
    with asyncio.Runner(loop_factory=Loop) as runner:
        return runner.run(_run(host, random.Random(seed)))


async def _run(host: Host, chance: random.Random) -> Measures:
    process = Process(host)
    callers = Callers(host, chance)
    without_tls = {"TlsTransport": partial(Connection, process), "handshake_result": lambda result, chain: result}
    with mock.patch.multiple(session_pool, **without_tls):
        await callers.call_for(WARM_S)
        sessions = max(1.0, callers.sessions())  # some first handshakes may not have finished
        process.pause()
        await callers.call_for(host.pause_s + RECOVERY_S)
        calls = await callers.call_for(CHECKED_S)
        added = callers.sessions() - sessions
        await asyncio.sleep(host.timeout_s)
        await callers.close()
    failed = sum(not call.succeeded for call in calls) / len(calls)
    return {(RECOVERY_ERRORS, ""): failed, (RECOVERY_SESSIONS, ""): added}


class Work(NamedTuple):
    calls: Callable[[], float]
    """Returns its CPU time, as a multiple of a call's."""
    then: Callable[[], None]


class Process:
    """The called proxy. It does its work in the order of arrival, and knows its cost only when it starts."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self._call_s = host.utilization / host.rate
        self._queue: deque[Work] = deque()

    def pause(self) -> None:
        self.add(Work(calls=lambda: self.host.pause_s / self._call_s, then=lambda: None))

    def add(self, work: Work) -> None:
        self._queue.append(work)
        if len(self._queue) == 1:
            self._start()

    def _start(self) -> None:
        asyncio.get_running_loop().call_later(self._queue[0].calls() * self._call_s, self._finish)

    def _finish(self) -> None:
        work = self._queue.popleft()
        if self._queue:
            self._start()
        work.then()


class Connection:
    """Stands in for a TLS transport, and has the accepting side of its session."""

    def __init__(self, process: Process, poller: Poller, protocol: Any, context: object, **options: object) -> None:
        self._process = process
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._server = MuxCore(acceptor=self._accept)
        self._is_closing = False
        self.has_connected = True

    def connect(self, addresses: object, source: object) -> None:
        self._protocol.connection_made(self)

    async def handshake(self) -> None:
        finished = asyncio.Event()
        self._process.add(Work(self._handshake_calls, finished.set))
        try:
            await finished.wait()
        except asyncio.CancelledError:
            self.abort()
            raise

    def _handshake_calls(self) -> float:
        """As in `proxy.net.tls`, the ClientHello of a client that has closed its connection is not processed."""
        return ACCEPT_CALLS if self._is_closing else self._process.host.handshake_calls

    def get_extra_info(self, name: str, default: object = None) -> object:
        return HandshakeResult(Identity(service="api"), (), ALPN) if name == "ssl_object" else default

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._loop.call_soon(self._protocol.connection_lost, None)

    abort = close

    def write(self, data: bytes) -> None:
        calls = data.count(REQUEST) or SMALL_READ_CALLS
        self._process.add(Work(lambda: calls, partial(self._receive, data)))

    def _receive(self, data: bytes) -> None:
        self._server.receive(data)
        self._flush()

    def _accept(self, stream: MuxStream) -> None:
        stream.peer = Sink()
        stream.accept()
        self._loop.call_later(self._process.host.work_s, self._respond, stream)

    def _respond(self, stream: MuxStream) -> None:
        stream.write_eof()
        self._flush()

    def _flush(self) -> None:
        output = b"".join(self._server.take_output())
        if output and not self._is_closing:
            self._protocol.data_received(output)


class Sink:
    """A stream's peer and owner, which ignores everything."""

    def _ignore(self, *arguments: object) -> None:
        pass

    write = write_eof = abort = pause_reading = resume_reading = _ignore
    stream_accepted = stream_refused = stream_closed = _ignore


class Call(Sink):
    def __init__(self, timeout_s: float) -> None:
        self.deadline = CLOCK.now + timeout_s
        self.succeeded = False

    def send(self, session: MuxSession) -> None:
        stream = session.core.open("api", self, self)
        stream.write(REQUEST)
        stream.write_eof()
        self._timer = asyncio.get_running_loop().call_at(self.deadline, stream.abort)

    def write_eof(self) -> None:
        self.succeeded = True
        self._timer.cancel()


class Pool(SessionPool):
    def _verify_peer(self, handshake: HandshakeResult, hop: object) -> None:
        pass


class Callers:
    def __init__(self, host: Host, chance: random.Random) -> None:
        self._host = host
        self._chance = chance
        self._tasks = Tasks("callers")
        self._keys = [key_of(Endpoint("n", "10.0.0.1", at, "api", f"api-{at}")) for at in range(host.instances)]
        self._pools = [Pool(Metrics(), self._tasks) for _ in range(host.callers)]
        material = SimpleNamespace(identity=Identity(service="web"), client_for=dict, identify=lambda result: result)
        for pool in self._pools:
            pool.configure_tls(material, "", Revoked())
        self._tasks.spawn(self._sweep())

    async def _sweep(self) -> None:
        await asyncio.sleep(self._chance.uniform(0, SWEEP_S))
        while True:
            for pool in self._pools:
                pool.sweep()
            await asyncio.sleep(SWEEP_S)

    def sessions(self) -> float:
        """Return how many sessions a caller has with an instance, on average."""
        return sum(len(pool.describe()) for pool in self._pools) / len(self._pools) / len(self._keys)

    async def call_for(self, seconds: float) -> list[Call]:
        calls = []
        end = CLOCK.now + seconds
        while CLOCK.now < end:
            await asyncio.sleep(self._chance.expovariate(self._host.rate))
            call = Call(self._host.timeout_s)
            calls.append(call)
            pool = self._chance.choice(self._pools)
            key = self._chance.choice(self._keys)
            if (session := pool.ready(key)) is not None:
                call.send(session)
            else:
                self._tasks.spawn(self._connect(pool, key, call))
        return calls

    async def _connect(self, pool: SessionPool, key: Key, call: Call) -> None:
        try:
            async with asyncio.timeout_at(call.deadline):
                session = await pool.connect(key)
        except ConnectFailed, TimeoutError:
            return
        call.send(session)

    async def close(self) -> None:
        for pool in self._pools:
            pool.close()
            pool.poller.close()
        await self._tasks.close()
        assert not self._tasks.failures
