"""A server link extends its timeouts and connects when mass reconnection makes the servers slow."""

import asyncio
import itertools
import ssl
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from node.agent.servers import server_link
from node.agent.servers.known_servers import KnownServers
from node.agent.servers.server_link import ServerLink
from node.backend.rpc.client import ClientConnection
from node.config.settings import Liveness
from node.errors import Overloaded, Unreachable
from tests.support.nodes.bare_parts import link_owner
from tests.support.promises import PATIENCE_S


class SlowToAccept(ServerLink):
    """Every dial would need ``needed_s``; what it was given is noted."""

    needed_s = 0.0

    def __init__(self) -> None:
        servers = KnownServers({f"server-{n}": f"127.0.0.1:{n}" for n in (1, 2, 3)})
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        super().__init__(servers, lambda: context, "dc1", Liveness(), link_owner())
        self.given: list[float] = []
        self.served = asyncio.Event()

    async def _dial(
        self, name: str, address: str, timeout_s: float, on_reached: Callable[[], None] = lambda: None
    ) -> ClientConnection:
        self.given.append(timeout_s)
        if timeout_s >= self.needed_s:
            self.served.set()
            await asyncio.get_running_loop().create_future()
        await asyncio.sleep(timeout_s)
        raise Unreachable(f"{name} did not answer in {timeout_s} s")


async def test_timeouts_for_slow_servers_grow_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_link, "DIAL_TIMEOUT_S", 0.01)
    monkeypatch.setattr(server_link, "RACE_AFTER_S", 0.001)
    monkeypatch.setattr(server_link, "BACKOFF_S_MAX", 0.01)
    link = SlowToAccept()
    link.needed_s = 0.03  # three times what the first dial is given
    link.start()
    async with asyncio.timeout(10):
        await link.served.wait()
    await link.stop()
    assert link.given[:3] == [0.01] * 3  # a server that is merely lost is still given up soon
    assert link.given == sorted(link.given)
    assert link.given[-1] == pytest.approx(0.04)


class TooBusy(SlowToAccept):
    """Servers that turn everyone away, and by how much the rounds of dials lie apart."""

    def __init__(self) -> None:
        super().__init__()
        self.rounds: list[float] = []

    async def _dial(
        self, name: str, address: str, timeout_s: float, on_reached: Callable[[], None] = lambda: None
    ) -> ClientConnection:
        self.given.append(timeout_s)
        if len(self.given) % 3 == 1:
            self.rounds.append(asyncio.get_running_loop().time())
        if len(self.given) == 3 * 6:
            self.served.set()
        raise Overloaded(f"{name} is busy")


async def test_overloaded_servers_are_dialled_again_after_a_longer_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_link, "BACKOFF_S_MAX", 0.01)
    monkeypatch.setattr(server_link, "OVERLOADED_S_MIN", 0.02)
    monkeypatch.setattr(server_link, "OVERLOADED_S_MAX", 0.16)
    link = TooBusy()
    link.start()
    async with asyncio.timeout(10):
        await link.served.wait()
    await link.stop()
    pauses = [later - earlier for earlier, later in itertools.pairwise(link.rounds)]
    assert len(pauses) == 5
    assert pauses[0] >= 0.02 > 0.01, "longer from the first than for servers that merely do not answer"
    assert pauses[-1] >= 0.08


class Dialled(SlowToAccept):
    """Servers that never answer; their hosts are there or not."""

    there = False

    async def _dial(
        self, name: str, address: str, timeout_s: float, on_reached: Callable[[], None] = lambda: None
    ) -> ClientConnection:
        self.given.append(timeout_s)
        if self.there:
            on_reached()
        if len(self.given) == 2:
            self.served.set()
        await asyncio.get_running_loop().create_future()
        raise AssertionError


@pytest.mark.parametrize("there", [False, True])
async def test_the_next_server_is_dialled_later_if_the_first_host_responded(
    there: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_link, "RACE_AFTER_S", 0.01)
    monkeypatch.setattr(server_link, "RACE_HANDSHAKE_AFTER_S", 0.3 if there else 3600.0)
    link = Dialled()
    link.there = there
    began = asyncio.get_running_loop().time()
    link.start()
    async with asyncio.timeout(10):
        await link.served.wait()
    took_s = asyncio.get_running_loop().time() - began
    await link.stop()
    assert not there or took_s >= 0.3


class Foreign(SlowToAccept):
    """Servers whose certificates this node does not accept."""

    async def _dial(
        self, name: str, address: str, timeout_s: float, on_reached: Callable[[], None] = lambda: None
    ) -> ClientConnection:
        raise Unreachable(f"{name} cannot be reached: certificate is not yet valid")


async def test_failing_to_find_a_server_reports_the_reason(caplog: pytest.LogCaptureFixture) -> None:
    link = Foreign()
    link.start()
    async with asyncio.timeout(PATIENCE_S):
        while "no server responds" not in caplog.text:  # noqa: ASYNC110 - a log line wakes nobody
            await asyncio.sleep(0.01)
    assert all(f"server-{n} cannot be reached: certificate is not yet valid" in caplog.text for n in (1, 2, 3))
    with pytest.raises(Unreachable, match=r"no server can be reached: server-\d cannot .* not yet valid"):
        await link.connection(0.01)
    await link.stop()


async def test_an_error_from_before_the_last_connection_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    link, lost = SlowToAccept(), asyncio.Event()
    outcomes: list[Any] = [SimpleNamespace(peer=SimpleNamespace(node="server-2"), closed=True), None]

    async def dial_any(timeout_factor: float) -> Any:
        if not outcomes:
            lost.set()
            await asyncio.Event().wait()
        if (outcome := outcomes.pop()) is None:
            link._failures = ["Connection refused"]
        return outcome

    monkeypatch.setattr(link, "_dial_any", dial_any)
    link.start()
    await asyncio.wait_for(lost.wait(), PATIENCE_S)
    with pytest.raises(Unreachable, match="lost the connection to server server-2"):
        await link.connection(0.01)
    await link.stop()
