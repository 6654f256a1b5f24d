"""Large transfers between a client agent and its server delay neither heartbeats nor other calls."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from node.agent.servers import server_link
from node.agent.servers.known_servers import KnownServers
from node.agent.servers.server_link import ServerLink
from node.backend.protocol import wire
from node.backend.rpc.methods import Call, Feed, Methods
from node.config.settings import Liveness
from node.errors import TimedOut
from node.security.tls.contexts import ALPN_RPC, client_context
from tests.support.api.rpc import rpc_ends
from tests.support.nodes.bare_parts import link_owner, rpc_backend
from tests.support.promises import PATIENCE_S, eventually

LARGE = bytes(4 * 1024 * 1024)


class LinkWithoutHeartbeats(ServerLink):
    """The test decides when the heartbeat loop runs."""

    async def _heartbeat_loop(self, connection) -> None: ...

    async def _reject_old_server(self, connection) -> None: ...


@asynccontextmanager
async def connected(directory: Path, methods: Methods, *, old_server: bool = False):
    async with asyncio.timeout(PATIENCE_S), rpc_ends(directory, methods) as ends:
        if old_server:
            ends.listener.context.set_alpn_protocols([ALPN_RPC])
        servers = KnownServers({"server-1": f"127.0.0.1:{ends.port}"})
        link = LinkWithoutHeartbeats(
            servers, lambda: client_context(ends.files, "client-1", ALPN_RPC), "dc1", Liveness(), link_owner()
        )
        link.start()
        try:
            yield ends, link, await link.connection(PATIENCE_S)
        finally:
            await link.stop()


@pytest.mark.parametrize(("request_body", "response"), [(b"", LARGE), (LARGE, b"")], ids=["read", "write"])
async def test_a_small_call_overtakes_a_large_one(tmp_path: Path, request_body: bytes, response: bytes) -> None:
    methods = Methods()
    methods.add_immediate("large", lambda _: response)
    methods.add_immediate("small", lambda _: b"small")
    async with connected(tmp_path, methods) as (_, _, connection):
        large = asyncio.create_task(connection.call("large", request_body, PATIENCE_S))
        small = asyncio.create_task(connection.call("small", b"", PATIENCE_S))
        finished = [await call for call in asyncio.as_completed([large, small])]
    assert [len(body) for body in finished] == [len(b"small"), len(response)]


async def test_a_subscription_is_paused_until_its_queued_items_are_sent(tmp_path: Path) -> None:
    methods, was_writable = Methods(), []

    def subscribe(call: Call, feed: Feed) -> bool:
        def resume() -> None:
            if feed.writable and len(was_writable) == 1:
                was_writable.append(True)
                feed.send(b"next")

        feed.send(LARGE[: 512 * 1024])
        was_writable.append(feed.writable)
        feed.on_writable = resume
        return True

    methods.add_feed("subscribe", subscribe)
    async with connected(tmp_path, methods) as (_, _, connection):
        items = connection.stream("subscribe", b"")
        await anext(items)
        assert was_writable[0] is False
        assert await anext(items) == b"next"
        await items.aclose()


@pytest.mark.parametrize("on_bulk_connection", [False, True])
async def test_a_server_is_replaced_only_when_it_stops_sending(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_bulk_connection: bool
) -> None:
    heartbeats = 0
    async with connected(tmp_path, Methods()) as (_, link, connection), link.bulk_connection() as bulk:
        await connection.ping()

        async def delayed_heartbeat(_: object) -> None:
            nonlocal heartbeats
            heartbeats += 1
            await asyncio.sleep(0.002)  # the loop's clock may count whole milliseconds
            if heartbeats <= 3:
                await (bulk if on_bulk_connection else connection).ping()
            raise TimedOut

        monkeypatch.setattr(link, "_heartbeat", delayed_heartbeat)
        await ServerLink._heartbeat_loop(link, connection)
        assert connection.closed
    assert heartbeats == 4


@pytest.mark.parametrize(
    ("has_alternative", "has_just_moved", "stays"), [(True, False, False), (False, False, True), (True, True, True)]
)
async def test_an_agent_waits_for_a_silent_server_if_moving_would_not_help(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_alternative: bool, has_just_moved: bool, stays: bool
) -> None:
    async with connected(tmp_path, Methods()) as (_, link, connection):
        now = asyncio.get_running_loop().time()
        monkeypatch.setattr(link, "_other_server_has_leader", lambda _: asyncio.sleep(0, has_alternative))
        monkeypatch.setattr(link, "_last_read_at", lambda _: 0.0)
        link._responded = True
        link._left_silent_server_at = now - (1 if has_just_moved else 60)
        assert await link._is_only_slow(connection, now) is stays
        assert not await link._is_only_slow(connection, now - 3), "the node's own deadline is near"


async def test_a_busy_server_is_not_mistaken_for_one_that_rejects_the_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The backoff after rejections grows beyond the agent's deadline."""
    attempts = 0

    async def unanswered_heartbeat(self: ServerLink, connection: object) -> None:
        nonlocal attempts
        attempts += 1
        raise TimedOut

    monkeypatch.setattr(ServerLink, "_heartbeat", unanswered_heartbeat)
    monkeypatch.setattr(ServerLink, "_last_read_at", lambda self, connection: 0.0)
    monkeypatch.setattr(server_link, "OVERLOADED_S_MIN", 0.01)
    async with rpc_ends(tmp_path, Methods()) as ends:
        servers = KnownServers({"server-1": f"127.0.0.1:{ends.port}"})
        link = ServerLink(
            servers, lambda: client_context(ends.files, "client-1", ALPN_RPC), "dc1", Liveness(), link_owner()
        )
        link._may_have_old_servers = False
        link.start()
        try:
            await eventually(lambda: attempts > server_link.REJECTIONS_BEFORE_WARNING)
        finally:
            await link.stop()
    assert "reject this node" not in caplog.text


@pytest.mark.parametrize("old_server", [False, True])
async def test_snapshots_survive_the_loss_of_the_shared_connection(tmp_path: Path, old_server: bool) -> None:
    methods, restored = Methods(), bytearray()

    async def halves(_: Call | None = None) -> AsyncIterator[bytes]:
        yield LARGE
        link.replace(await link.connection(PATIENCE_S), "it did not respond")
        yield LARGE

    async def restore(call: Call) -> bytes:
        async for chunk in call.upload():
            restored.extend(chunk)
        return wire.encode(True)

    methods.add_stream(wire.SNAPSHOT_SAVE, halves)
    methods.add(wire.SNAPSHOT_RESTORE, restore)
    async with connected(tmp_path, methods, old_server=old_server) as (ends, link, _):
        backend = rpc_backend(link)
        assert sum([len(chunk) async for chunk in backend.snapshot_save()]) == 2 * len(LARGE)
        await backend.snapshot_restore(halves())
        assert len(restored) == 2 * len(LARGE)
        await eventually(lambda: len(ends.listener.connections) == 1)
        await backend.close()
