"""Flow control between clusters, on a link whose bytes the test delivers."""

import asyncio
import errno
from collections.abc import AsyncIterator
from contextlib import aclosing
from unittest.mock import Mock

import pytest

from node.backend.rpc.client import ClientConnection
from node.backend.rpc.frames import Cancel, Credit, End, Item, Part, Request, Response, encode_frame
from node.backend.rpc.methods import Call, Methods
from node.backend.rpc.pacing import (
    PART_BYTES,
    TRANSFER_S_MAX,
    WINDOW_BYTES_MAX,
    WINDOW_BYTES_MIN,
    PartSender,
    is_exempt,
)
from node.backend.rpc.server import ServerConnection
from node.errors import TimedOut, Unreachable
from node.security.tls.contexts import Peer
from node.tasks import Tasks
from raftstate.timeouts import TICK_S
from tests.support.promises import PATIENCE_S

LARGE = bytes(range(256)) * 16384
ONE_WINDOW = WINDOW_BYTES_MIN + 4 * PART_BYTES


class Pipe:
    """One direction of a link."""

    def __init__(self) -> None:
        self.queued, self.delivered = bytearray(), 0

    def write(self, data: bytes) -> None:
        self.queued += data

    def deliver(self, connection: asyncio.Protocol) -> None:
        data, self.queued = bytes(self.queued[:PART_BYTES]), self.queued[PART_BYTES:]
        self.delivered += len(data)
        connection.data_received(data)

    def set_write_buffer_limits(self, high: int) -> None: ...
    def get_extra_info(self, name: str) -> None: ...
    def abort(self) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0


class Link:
    """Both ends of a paced connection."""

    def __init__(self) -> None:
        self.version, self.tasks, methods = 0, Tasks("test"), Methods()
        methods.add("echo", self._echo)
        methods.add("large", self._large)
        methods.add("zeros", self._zeros)
        methods.add("hang", lambda _: asyncio.get_running_loop().create_future())
        methods.add("count", self._count)
        methods.add_stream("versions", self._versions)
        peer, self.up, self.down = Peer("server", "server", "dc2"), Pipe(), Pipe()
        self.client = ClientConnection(peer, paced=True)
        self.server = ServerConnection(
            peer, methods, self.tasks, inflight_max=200, blocked=lambda _: False, on_end=lambda _: None, paced=True
        )
        self.client.connection_made(self.up)
        self.server.connection_made(self.down)

    async def _echo(self, call: Call) -> bytes:
        return call.body

    async def _large(self, call: Call) -> bytes:
        return LARGE

    async def _zeros(self, call: Call) -> bytes:
        return bytes(int(call.body))

    async def _count(self, call: Call) -> bytes:
        return b"%d" % sum([len(chunk) async for chunk in call.upload()])

    async def _versions(self, call: Call) -> AsyncIterator[bytes]:
        while True:
            self.version += 1
            yield LARGE[: 2 * WINDOW_BYTES_MIN]

    async def step(self, pause_s: float = 0.0) -> None:
        """Deliver one part's worth of bytes in each direction."""
        await asyncio.sleep(pause_s)
        self.up.deliver(self.server)
        self.down.deliver(self.client)

    async def finish(self, work, pause_s: float = 0.0):
        task = asyncio.ensure_future(work)
        async with asyncio.timeout(PATIENCE_S):
            while not task.done():
                await self.step(pause_s)
        return task.result()

    def call(self, method: str, body: bytes = b"", timeout_s: float = PATIENCE_S) -> asyncio.Future[bytes]:
        return asyncio.ensure_future(self.client.call(method, body, timeout_s))


@pytest.fixture
async def link(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Link]:
    monkeypatch.setattr("node.backend.rpc.pacing.WINDOW_BYTES_MAX", WINDOW_BYTES_MIN)
    made = Link()
    yield made
    made.client.abort()
    await made.tasks.close()


@pytest.mark.parametrize(("method", "body"), [("large", b""), ("echo", LARGE)], ids=["response", "request"])
async def test_other_calls_overtake_a_large_one(link: Link, method: str, body: bytes) -> None:
    large = link.call(method, body)
    for _ in range(8):
        await link.step()
    before = link.up.delivered + link.down.delivered
    assert await link.finish(link.call("echo", b"small")) == b"small"
    assert link.up.delivered + link.down.delivered - before < 2 * ONE_WINDOW
    medium = LARGE[: 3 * PART_BYTES]
    assert (await link.finish(link.call("echo", medium)), large.done()) == (medium, False)
    assert await link.finish(large) == LARGE


async def test_a_stream_produces_no_more_than_the_link_carries(link: Link) -> None:
    async with aclosing(link.client.stream("versions", b"")) as items:
        for number in range(1, 4):
            await link.finish(anext(items))
            assert link.version <= number + 1


async def test_an_upload_arrives_whole(link: Link) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        yield LARGE
        yield b"end"

    assert int(await link.finish(link.client.upload("count", b"", chunks(), PATIENCE_S))) == len(LARGE) + 3


@pytest.mark.parametrize(("method", "body"), [("large", b""), ("echo", LARGE)], ids=["response", "request"])
async def test_a_cancelled_call_is_not_sent_to_its_end(link: Link, method: str, body: bytes) -> None:
    cancelled = link.call(method, body)
    for _ in range(8):
        await link.step()
    cancelled.cancel()
    for _ in range(len(LARGE) // PART_BYTES):
        await link.step()
    assert link.up.delivered + link.down.delivered < 3 * ONE_WINDOW
    assert await link.finish(link.call("echo", LARGE)) == LARGE


async def test_a_small_response_overtakes_many_larger_ones(link: Link) -> None:
    others = [link.call("zeros", b"20000") for _ in range(150)]
    for _ in range(8):
        await link.step()
    assert await link.finish(link.call("zeros", b"5000")) == bytes(5000)
    assert sum(call.done() for call in others) < 50
    assert await link.finish(asyncio.gather(*others)) == [bytes(20000)] * 150


async def test_the_timeout_does_not_include_queueing_or_transfer(link: Link) -> None:
    async def first_item() -> bytes:
        async with aclosing(link.client.stream("versions", b"", timeout_s=1234)) as items:
            return await anext(items)

    calls = [link.call("zeros", b"20000", 1234) for _ in range(40)]
    calls += [asyncio.ensure_future(first_item()), link.call("echo", LARGE, 1234)]
    now = asyncio.get_running_loop().time()
    while link.down.delivered < WINDOW_BYTES_MIN + 2 * PART_BYTES:
        await link.step()
    waiting = [tick * TICK_S - now for tick in link.client._timeouts._ticks.values()]
    assert len(waiting) > 20
    assert min(waiting) > 1234 + TRANSFER_S_MAX - 1
    await link.finish(asyncio.gather(*calls))
    assert not link.client._timeouts


async def test_a_broken_connection_is_reported_without_an_error_number(link: Link) -> None:
    call = link.call("hang")
    await link.step()
    link.client.connection_lost(TimeoutError(errno.ETIMEDOUT, "Connection timed out"))
    with pytest.raises(Unreachable, match=r"^the connection to server broke: Connection timed out$"):
        await call


async def test_a_transfer_and_the_wait_after_it_are_limited(link: Link, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TimedOut):
        await link.finish(link.call("hang", LARGE, timeout_s=0.05))
    with pytest.raises(TimedOut):
        await link.finish(anext(link.client.stream("hang", b"", timeout_s=0.05)))
    monkeypatch.setattr("node.backend.rpc.client.TRANSFER_S_MAX", 0.0)
    with pytest.raises(TimedOut):
        await link.finish(link.call("large", timeout_s=0.05), pause_s=0.005)


@pytest.mark.parametrize(
    "frames",
    [
        [Credit(0, 1)],
        [Part(call, b"x", last=False) for call in range(300)],
        [Part(1, LARGE, last=False)] * 3,
        [Part(1, b"junk", last=True)],
    ],
    ids=["unsent bytes acknowledged", "too many incomplete", "too large", "malformed"],
)
async def test_a_peer_that_breaks_the_rules_is_disconnected(link: Link, frames: list) -> None:
    link.server.data_received(b"".join(map(encode_frame, frames)))
    assert link.server.closed


@pytest.mark.parametrize(
    ("bytes_per_s", "round_trip_s", "expected"),
    [(200_000, 0.04, WINDOW_BYTES_MIN), (2_000_000, 0.04, 800_000), (10**9, 0.1, WINDOW_BYTES_MAX)],
)
def test_the_window_follows_the_links_speed(bytes_per_s: int, round_trip_s: float, expected: int) -> None:
    sender, now, in_flight = PartSender(), 0.0, 0
    while now < 3:
        while sender.queued_bytes < WINDOW_BYTES_MAX:
            sender.offer(Response(1, LARGE))
        in_flight += sum(len(part.body) for part in sender.parts())
        window, now = in_flight, now + round_trip_s
        delivered = min(in_flight, int(bytes_per_s * round_trip_s))
        sender.acknowledge(delivered, now)
        in_flight -= delivered
    assert window == pytest.approx(expected, rel=0.15, abs=PART_BYTES)


def test_only_the_smallest_unary_frames_bypass_a_full_window() -> None:
    sender = PartSender()
    sender.offer(Response(1, LARGE))
    list(sender.parts())
    frames = Response(2, b"x"), Response(3, bytes(2000)), Item(4, b"x"), End(4)
    assert [not is_exempt(frame) and sender.offer(frame) for frame in frames] == [False, True, True, True]


async def test_the_calls_of_one_iteration_and_their_responses_take_one_write_each(link: Link) -> None:
    for pipe in (link.up, link.down):
        pipe.write = Mock(wraps=pipe.write)
    await link.finish(asyncio.gather(*(link.call("echo") for _ in range(16))))
    assert (link.up.write.call_count, link.down.write.call_count) == (1, 1)


async def test_a_call_that_is_cancelled_before_its_first_step_leaves_nothing(link: Link) -> None:
    link.server.frame_received(Request(1000, "hang", 60_000, b""))
    link.server.frame_received(Cancel(1000))
    await link.finish(link.call("echo"))
    assert (len(link.server), len(link.tasks), len(link.server._timeouts)) == (0, 0, 0)
