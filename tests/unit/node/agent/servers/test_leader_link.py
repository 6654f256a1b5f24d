"""When an agent calls the leader directly, and how its requests fare if that leader or the route to it fails."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest

from node.agent.servers.leader_link import BUSY_CALLS, PERIOD_S, LeaderLink
from node.backend.protocol import wire
from node.backend.protocol.wire import ApplyReply, ApplyRequest, QueryReply, decode, encode
from node.backend.rpc.client import ClientConnection
from node.backend.rpc.methods import Call, Methods
from node.backend.rpc.server import ServerConnection
from node.errors import Unreachable
from node.security.tls.contexts import Peer
from node.tasks import Tasks
from raftstate.model.levels import LEVEL
from raftstate.state.commands import KVSet
from tests.support.nodes.bare_parts import rpc_backend
from tests.support.timing.virtual_time import in_virtual_time

OWN = "server-1"
WRITE_S = 0.05


class Transport:
    """One direction of a connection in memory."""

    def __init__(self, receiver: asyncio.Protocol, server: str, cut_off: set[str]) -> None:
        self._receiver = receiver
        self._server = server
        self._cut_off = cut_off

    def write(self, data: bytes) -> None:
        if self._server not in self._cut_off:
            asyncio.get_running_loop().call_soon(self._receiver.data_received, data)

    def close(self) -> None:
        asyncio.get_running_loop().call_soon(self._receiver.connection_lost, None)

    abort = close

    def __getattr__(self, name: str) -> Any:
        return lambda *args, **options: None if name == "get_extra_info" else 0


class Scene:
    """An agent's link to `OWN`, and servers that record the calls that they get."""

    level = LEVEL

    def __init__(self) -> None:
        self.tasks = Tasks("test")
        self.cut_off: set[str] = set()
        self.write_s = WRITE_S
        self.writes: list[tuple[str, str]] = []
        """The server and the request ID of each attempt."""
        self.reads: list[str] = []
        self.dialed: list[str] = []
        self.connections: list[ClientConnection] = []
        self.elections: asyncio.Queue[str] = asyncio.Queue()
        self.own = self.connect(OWN)
        self.leader = LeaderLink(lambda: self.own, self._dial)
        self.leader.is_offered = True
        self.backend = rpc_backend(self)

    def connect(self, server: str) -> ClientConnection:
        async def apply(call: Call) -> bytes:
            self.writes.append((server, decode(call.body, ApplyRequest).request_id))
            await asyncio.sleep(self.write_s)
            return encode(ApplyReply(1, True))

        async def query(call: Call) -> bytes:
            self.reads.append(server)
            return encode(QueryReply(1, 1, True, 0, msgspec.Raw(encode(None))))

        async def leaders(call: Call) -> AsyncIterator[bytes]:
            while True:
                yield encode(await self.elections.get())

        methods = Methods()
        methods.add(wire.APPLY, apply)
        methods.add(wire.QUERY, query)
        methods.add_stream(wire.LEADERS, leaders)
        peer = Peer(server, "server", "dc1")
        client = ClientConnection(peer)
        served = ServerConnection(peer, methods, self.tasks, inflight_max=9, blocked=lambda _: False, on_end=id)
        client.connection_made(Transport(served, server, self.cut_off))
        served.connection_made(Transport(client, server, self.cut_off))
        return client

    async def _dial(self, server: str) -> ClientConnection:
        self.dialed.append(server)
        if server in self.cut_off:
            await asyncio.sleep(2)
            raise Unreachable
        self.connections.append(self.connect(server))
        return self.connections[-1]

    async def connection(self, timeout_s: float) -> ClientConnection:
        return self.own

    @property
    def connected_to(self) -> list[str]:
        return [connection.peer.node for connection in self.connections if not connection.closed]

    async def write(self) -> float:
        """Write a key, and return how many seconds that took."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        assert (await self.backend.apply(KVSet("key"))).unwrap()
        return loop.time() - started_at

    async def keep_writing(self, count: int = 2 * BUSY_CALLS) -> str:
        """Write one key after another, and return which server got the last. None of them may wait."""
        for _ in range(count):
            assert await self.write() == pytest.approx(WRITE_S)
        return self.writes[-1][0]


@asynccontextmanager
async def led_by(leader: str) -> AsyncIterator[Scene]:
    scene = Scene()
    scene.elections.put_nowait(leader)
    jobs = [scene.tasks.spawn(job()) for job in (scene.leader.follow_leader, scene.leader.maintain_connection)]
    yield scene
    assert not any(job.done() for job in jobs)
    await scene.tasks.close()
    assert not scene.connected_to


@in_virtual_time
async def test_a_lone_client_gets_a_connection_for_writes_and_reads_that_are_not_stale() -> None:
    async with led_by("server-2") as scene:
        assert await scene.keep_writing() == "server-2"
        for mode in ("default", "consistent", "stale"):
            await scene.backend.query("kv.get", {"key": "key"}, mode=mode)
        assert scene.reads[:3] == ["server-2", "server-2", OWN]
        assert await scene.keep_writing(1000) == "server-2"
        assert scene.dialed == ["server-2"]


@in_virtual_time
async def test_an_agent_with_few_requests_has_no_connection() -> None:
    async with led_by("server-2") as scene:

        async def write_slowly(seconds: float) -> None:
            for _ in range(int(seconds)):
                await asyncio.sleep(1 - await scene.write())

        await write_slowly(100)
        assert not scene.dialed
        assert await scene.keep_writing() == "server-2"
        await write_slowly(3 * PERIOD_S)
        assert not scene.connected_to
        assert await scene.keep_writing() == "server-2"


@pytest.mark.parametrize(("leader", "is_offered"), [(OWN, True), ("server-2", False)])
@in_virtual_time
async def test_there_is_none_if_the_own_server_leads_or_announces_nothing(leader: str, is_offered: bool) -> None:
    async with led_by(leader) as scene:
        scene.leader.is_offered = is_offered
        assert await scene.keep_writing() == OWN
        assert not scene.dialed


@pytest.mark.parametrize("successor", [OWN, "server-3"])
@in_virtual_time
async def test_a_write_leaves_a_paused_leader_as_soon_as_there_is_a_new_one(successor: str) -> None:
    async with led_by("server-2") as scene:
        await scene.keep_writing()
        write = asyncio.create_task(scene.write())
        await asyncio.sleep(WRITE_S / 2)
        scene.cut_off.add("server-2")
        await asyncio.sleep(0.3)
        scene.elections.put_nowait(successor)
        assert await write == pytest.approx(0.3 + 1.5 * WRITE_S)
        (first, first_id), (second, second_id) = scene.writes[-2:]
        assert (first, second, first_id) == ("server-2", OWN, second_id)
        assert await scene.keep_writing() == successor


@in_virtual_time
async def test_a_lost_route_to_the_leader_delays_one_request_briefly() -> None:
    async with led_by("server-2") as scene:
        await scene.keep_writing()
        scene.cut_off.add("server-2")
        assert await scene.write() <= 1.25 + WRITE_S
        assert await scene.keep_writing(2000) == OWN
        assert len(scene.dialed) < 10
        scene.cut_off.clear()
        assert await scene.keep_writing(1400) == "server-2"


@in_virtual_time
async def test_a_slow_write_is_not_mistaken_for_a_lost_route() -> None:
    async with led_by("server-2") as scene:
        await scene.keep_writing()
        scene.write_s = 9
        assert await scene.write() == pytest.approx(9)


@in_virtual_time
async def test_a_new_certificate_gets_a_new_connection_without_repeating_a_write() -> None:
    async with led_by("server-2") as scene:
        await scene.keep_writing()
        asyncio.get_running_loop().call_later(WRITE_S / 2, scene.leader.reconnect)
        assert await scene.keep_writing() == "server-2"
        assert [connection.closed for connection in scene.connections] == [True, False]


@in_virtual_time
async def test_the_leader_is_not_called_while_no_server_would_announce_its_successor() -> None:
    async with led_by("server-2") as scene:
        await scene.keep_writing()
        scene.own.abort()
        scene.own = scene.connect("server-3")
        await asyncio.sleep(0.001)
        assert await scene.keep_writing(5) == "server-3"
        scene.elections.put_nowait("server-2")
        assert await scene.keep_writing() == "server-2"
