"""TCP calls through real sessions to three instances. The sockets are in memory, and a seed picks each event."""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from proxy.channels.peer_channel import NonMuxChannel
from proxy.clusters.balancer import Balancer, Instance
from proxy.clusters.cluster import Cluster
from proxy.errors import ConnectFailed, StreamClosed, Truncated
from proxy.mux import frames
from proxy.mux.core import MuxStream
from proxy.mux.session import CLOSE_WAIT_S, MuxSession
from proxy.net.memory_budget import MemoryBudget
from proxy.net.tasks import Tasks
from proxy.router.router import Router
from proxy.router.tcp import ACCEPT_TIMEOUT_S, AppConnection, TcpCalls
from proxy.telemetry.metrics import Metrics
from proxy.telemetry.upstream import UpstreamTelemetry
from raftstate.model.proxy.sidecar import Endpoint, key_of
from raftstate.model.values.identity import Identity
from tests.support.sidecars import invariants
from tests.support.sidecars.mux_wire import Side

SIZES = (1, 100, 5_000, 20_000, 70_000)
BUFFER_BYTES = 10_000
ENDPOINTS = [Endpoint("node", "10.0.0.1", port, "api", f"api-{port}") for port in range(3)]
REFUSALS = (frames.DENIED, frames.APP_DOWN, frames.DRAINING, frames.TOO_MANY)


class Socket:
    """A transport that keeps what is written until `take` is called."""

    def __init__(self, protocol: Any) -> None:
        self.protocol = protocol
        self.unsent = bytearray()
        self.is_full = False
        self.is_paused = False
        self.is_closed = False
        self.is_lost = False

    def write(self, data: bytes) -> None:
        self.unsent += data
        if len(self.unsent) > BUFFER_BYTES and not self.is_full:
            self.is_full = True
            self.protocol.pause_writing()

    def take(self, size: int | None = None) -> bytes:
        data = bytes(self.unsent[:size])
        del self.unsent[:size]
        if self.is_full and not self.unsent and not self.is_closed:
            self.is_full = False
            self.protocol.resume_writing()
        return data

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False

    def is_closing(self) -> bool:
        return self.is_closed

    def close(self) -> None:
        self.is_closed = True
        asyncio.get_running_loop().call_soon(self.lose)

    abort = close

    def lose(self) -> None:
        if not self.is_lost:
            self.is_closed = self.is_lost = True
            self.protocol.connection_lost(None)

    def get_extra_info(self, name: str, default: object = None) -> object:
        return default

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def write_eof(self) -> None:
        pass


class SessionEnd(Socket):
    """A session and its transport."""

    def __init__(self, acceptor: Callable[[MuxSession, MuxStream], None] | None) -> None:
        identity = Identity(service="api")
        self.session = MuxSession(identity=identity, name="api", acceptor=acceptor, on_lost=self._on_lost)
        super().__init__(self.session)
        self.other = self
        self.losses = 0
        self.is_frozen = False
        self._written: Counter[int] = Counter()
        self._parser = frames.FrameParser()

    def _on_lost(self, session: MuxSession, error: Exception | None) -> None:
        self.losses += 1

    def write(self, data: bytes) -> None:
        assert not self.session.closed, "a closed session sends nothing"
        assert not self.is_full, "a session sends nothing while its buffer is full"
        assert not self.is_frozen, "a frozen session sends nothing"
        self._written += _data_bytes(self._parser, data)
        super().write(data)

    def sent_bytes(self, stream: MuxStream) -> int:
        """Return how much of a stream's data has left it."""
        queued = _data_bytes(frames.FrameParser(), b"".join(self.session.core.out))
        return self._written[stream.id] + queued[stream.id]

    def deliver(self, size: int | None = None) -> None:
        """Pass bytes to the other end, and after the last ones the connection's end."""
        if self.other.is_paused or self.other.is_lost:
            return
        if data := self.take(size):
            self.other.receive(data)
        elif self.is_lost:
            self.other.lose()

    def receive(self, data: bytes) -> None:
        core = self.session.core
        was_closed = self.session.closed
        before = (core.out_bytes, core.pongs, core.going_away)
        self.session.data_received(data)
        if was_closed:
            assert (core.out_bytes, core.pongs, core.going_away) == before, "a closed session handles no frames"

    def toggle_frozen(self) -> None:
        if not self.is_lost:
            self.is_frozen = not self.is_frozen
            self.session.set_frozen(self.is_frozen)


def _data_bytes(parser: frames.FrameParser, data: bytes) -> Counter[int]:
    sizes: Counter[int] = Counter()
    for kind, stream_id, payload in parser.feed(data):
        if kind == frames.DATA:
            sizes[stream_id] += len(payload)
    return sizes


class Client(Socket):
    """An app's connection to the upstream."""

    def __init__(self, calls: TcpCalls) -> None:
        self.app = AppConnection(calls)
        super().__init__(self.app)
        self.call = self.app.call
        self.has_ended = False

    def send(self, size: int) -> None:
        if not (self.is_paused or self.is_closed or self.has_ended):
            self.app.data_received(bytes(size))

    def end(self) -> None:
        if not (self.is_paused or self.is_closed or self.has_ended):
            self.has_ended = True
            self.app.eof_received()


class Instances(Cluster):
    """A cluster whose connection attempts wait until the test completes their future."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__("api", Tasks("calls"), MemoryBudget())
        self.balancer = Balancer(rng.random)
        self.balancer.update(ENDPOINTS, time.monotonic())
        self.keys = frozenset(map(key_of, ENDPOINTS))
        self.sessions: dict[Instance, MuxSession] = {}
        self.dials: list[tuple[Instance, asyncio.Future[Any]]] = []

    def ready_session(self, instance: Instance) -> MuxSession | None:
        session = self.sessions.get(instance)
        return session if session is not None and session.core.can_open and not session.closed else None

    async def connect(self, instance: Instance, *, http2: bool = False) -> Any:
        outcome = asyncio.get_running_loop().create_future()
        self.dials.append((instance, outcome))
        return await outcome


class Calls:
    """One generated case. `check` verifies all its calls, sessions and streams."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)
        self.cluster = Instances(self._rng)
        router = Router(self.cluster, UpstreamTelemetry("api", Metrics(), None))
        router.error = ""
        self.shared = TcpCalls(router, set())
        self.clients: list[Client] = []
        self.ends: list[SessionEnd] = []
        self.servers: list[Side] = []
        """The apps' ends of the streams, on the accepting side."""
        self.phases: set[tuple[str, str]] = set()
        self._streams: dict[MuxStream, SessionEnd] = {}
        self._invariants = invariants.Invariants()

    # Events

    def call(self) -> Client:
        client = Client(self.shared)
        self.clients.append(client)
        self.check()
        client.app.connection_made(client)
        return client

    def connect(self, result: str = "session") -> None:
        """Complete the oldest connection attempt."""
        instance, outcome = self.cluster.dials.pop(0)
        if result == "failure":
            outcome.set_exception(ConnectFailed("refused", "nothing listens"))
        elif result == "without mux":
            channel = NonMuxChannel()
            channel.connection_made(Socket(channel))
            outcome.set_result(channel)
        else:
            self.cluster.sessions[instance] = self.cluster.ready_session(instance) or self._new_session()
            outcome.set_result(self.cluster.sessions[instance])

    def _new_session(self) -> MuxSession:
        dialing, accepting = SessionEnd(None), SessionEnd(self._on_open)
        dialing.other, accepting.other = accepting, dialing
        self.ends += (dialing, accepting)
        self.check()
        for end in (dialing, accepting):
            assert not end.unsent, "a new session sends nothing"
            end.session.connection_made(end)
        return dialing.session

    def _on_open(self, session: MuxSession, stream: MuxStream) -> None:
        server = Side()
        server.stream, stream.peer = stream, server
        self.servers.append(server)

    async def step(self) -> None:
        """Make one event happen."""
        weights, events = zip(*self._possible_events(), strict=True)
        (event,) = self._rng.choices(events, weights)
        if asyncio.iscoroutine(waiting := event()):
            await waiting

    def _possible_events(self) -> Iterator[tuple[float, Callable[[], object]]]:
        """Yield each with its weight."""
        rng = self._rng
        size = rng.choice(SIZES)
        clients = [client for client in self.clients if not client.is_lost]
        ends = [end for end in self.ends if not end.is_lost or not end.other.is_lost]
        servers = [server for server in self.servers if not server.stream.closed]
        yield 20, lambda: asyncio.sleep(0)
        yield 1, self._time_passes
        yield 5 if len(clients) < 5 else 0, self.call
        if self.cluster.dials:
            yield 20, lambda: self.connect(rng.choices(("session", "failure", "without mux"), (8, 2, 1))[0])
        if clients:
            yield from _client_events(rng.choice(clients), size)
        if ends:
            yield from _session_events(rng.choice(ends), size, rng)
        if servers:
            yield from _server_events(rng.choice(servers), size, rng)

    async def _time_passes(self) -> None:
        # The fraction keeps a keepalive from being due in the iteration in which this returns.
        await asyncio.sleep(self._rng.choice((CLOSE_WAIT_S, ACCEPT_TIMEOUT_S)) + self._rng.random())
        assert not any(end.session._flush_due for end in self.ends), "no flush is due once all have run"
        self.shared.tick(time.monotonic())

    async def close(self) -> None:
        """Lose every connection. Everything must then reach its last phase."""
        for socket in (*self.clients, *self.ends):
            socket.lose()
            self.check()
        await self.cluster.tasks.close()
        assert not self.cluster.tasks.failures
        assert not self.shared.connections
        assert not self.shared.deadlines
        assert all(stream.closed for stream in self._streams)

    # Checks

    def check(self) -> None:
        for end in self.ends:
            self._check_session(end)
        paused = {server.stream: server.paused for server in self.servers}
        for stream, end in self._streams.items():
            self._invariants.check_stream(stream, is_peer_paused=paused.get(stream))
            self.phases.add(("stream", invariants.phase_of_stream(stream)))
            if not stream.closed:
                assert stream.data_sent == (end.sent_bytes(stream) > 0), "data_sent is set once data has left"
            if (other := end.other.session.core.streams.get(stream.id)) is not None:
                invariants.check_stream_ends(stream, other)
        for client in self.clients:
            self._check_call(client)
        invariants.check_instances(self.cluster.balancer.instances.values(), [client.call for client in self.clients])

    def _check_session(self, end: SessionEnd) -> None:
        session = end.session
        self._invariants.check_session(session)
        self.phases.add(("session", invariants.phase_of_session(session)))
        assert end.losses == end.is_lost, "on_lost is called once, when the transport reports the loss"
        if session.closed:
            assert end.is_closed, "a session is closed only with its connection"
        else:
            assert not end.is_lost, "a lost session is closed"
            assert session.core.blocked == (end.is_full or end.is_frozen), "a session follows its transport"
        self._streams |= dict.fromkeys(session.core.streams.values(), end)

    def _check_call(self, client: Client) -> None:
        call = client.call
        self._invariants.check_call(call, is_app_paused=client.is_paused)
        phase = invariants.phase_of_call(call)
        self.phases.add(("call", phase))
        if call.is_pending:
            assert sum(map(len, call._replay)) == client.app.received, "a pending call can replay all data"
        if phase == "opened":
            stream = call._stream
            given = self._streams[stream].sent_bytes(stream) + stream.undelivered_bytes()
            assert given == client.app.received, "an opened call's stream has been given all of the replay"


def _client_events(client: Client, size: int) -> Iterator[tuple[float, Callable[[], object]]]:
    yield 12, lambda: client.send(size)
    yield 4, client.take
    yield 2, client.end
    yield 0.7, client.lose
    yield 0.5, lambda: client.call.terminate("the instance has left")
    yield 1, lambda: client.call.switch_instance("the instance is leaving")


def _session_events(end: SessionEnd, size: int, rng: random.Random) -> Iterator[tuple[float, Callable[[], object]]]:
    yield 35, end.deliver
    yield 5, lambda: end.deliver(size)
    yield 8 if end.is_frozen else 1.5, end.toggle_frozen
    yield 1, lambda: end.session.close(frames.DRAINING, "draining", rng.random() < 0.5)
    yield 0.4, lambda: end.session.kill(StreamClosed("killed"))
    yield 0.4, end.lose


def _server_events(server: Side, size: int, rng: random.Random) -> Iterator[tuple[float, Callable[[], object]]]:
    stream = server.stream
    if not stream.accepted:
        yield 10, stream.accept
        yield 4, lambda: stream.refuse(rng.choice(REFUSALS), "refused")
    elif stream.peer is server:
        yield 0 if server.paused else 10, lambda: stream.write(bytes(size))
        yield 2, stream.write_eof
        yield 2, rng.choice((stream.pause_reading, stream.resume_reading))
        yield 1, stream.close
        yield 1, lambda: stream.abort(Truncated("the app has died"))
    yield 0.5, stream.abort
