"""Names whose DNS server is silent delay no other lookup, and no exit."""

import asyncio
import socket
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from node.api.client.address import AgentAddress
from node.api.client.tls_settings import TlsSettings
from proxy.http_client.client import HttpClient
from proxy.http_client.errors import NotSent
from proxy.http_client.policy import Policy
from raftstate import lookups
from raftstate.lookups import HANGING_MAX, NAMES_MAX, TooManyLookups, connect_in_turn, ip_of, resolve
from tests.support.promises import PATIENCE_S, wait_until

FOUND = [(socket.AF_INET, ("127.0.0.1", 80))]


class System:
    """A resolver in which names that end in ``.silent`` hang until `recover`."""

    def __init__(self) -> None:
        self.asked: list[str] = []
        self.recovered = threading.Event()
        self._callers: list[asyncio.Task[Any]] = []

    def getaddrinfo(self, host: str, port: None, **_: Any) -> list[Any]:
        self.asked.append(host)
        if host.endswith(".silent"):
            self.recovered.wait()
        ips = ("127.0.0.2", "127.0.0.1") if host == "two.example" else ("127.0.0.1",)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, 0)) for ip in ips]

    async def hang(self, count: int) -> None:
        self._callers += [asyncio.create_task(resolve(f"{number}.silent", 80)) for number in range(count)]
        await asyncio.sleep(0)

    async def recover(self) -> list[Any]:
        """Return the results of the lookups that hung."""
        self.recovered.set()
        return await asyncio.gather(*self._callers, return_exceptions=True)


@pytest.fixture
async def system(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[System]:
    system = System()
    monkeypatch.setattr(socket, "getaddrinfo", system.getaddrinfo)
    monkeypatch.setattr(lookups, "HANGING_AFTER_S", 0.0)
    monkeypatch.setattr(lookups, "ASK_AGAIN_AFTER_S", 3600.0)
    yield system
    await system.recover()


async def test_other_names_resolve_while_256_hang(system: System) -> None:
    await system.hang(256)
    async with asyncio.timeout(PATIENCE_S):
        assert await resolve("db.example", 80) == FOUND


async def test_beyond_the_limit_only_localhost_servers_and_addresses_resolve(system: System) -> None:
    await system.hang(HANGING_MAX + 1)
    with pytest.raises(TooManyLookups, match="check this host's DNS servers"):
        await resolve("db.example", 80)
    async with HttpClient() as http:
        with pytest.raises(NotSent, match="more than 256 other names"):
            await http.request("GET", "http://db.example", Policy(timeout_s=PATIENCE_S, response_bytes_max=1))
    assert await resolve("localhost", 80) == FOUND
    assert await resolve("server.example", 80, is_server=True) == FOUND
    assert await resolve("127.0.0.1", 80) == FOUND
    assert await system.recover() == [FOUND] * (HANGING_MAX + 1)
    assert await resolve("db.example", 80) == FOUND


async def test_a_burst_of_healthy_names_waits_instead_of_failing(
    system: System, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lookups, "HANGING_AFTER_S", 3600.0)
    threads = threading.active_count()
    await system.hang(NAMES_MAX + 50)
    assert threading.active_count() <= threads + NAMES_MAX
    assert await system.recover() == [FOUND] * (NAMES_MAX + 50)


async def test_callers_share_a_lookup_even_after_one_gives_up(system: System) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(resolve("db.silent", 1), 0.01)
    callers = asyncio.gather(resolve("db.silent", 2), resolve("db.silent", 3))
    await asyncio.sleep(0)
    await system.recover()
    assert [addresses[0][1][1] for addresses in await callers] == [2, 3]
    assert system.asked == ["db.silent"]
    await resolve("db.silent")
    assert system.asked == ["db.silent"] * 2, "results are not cached"


async def test_a_lost_query_does_not_delay_later_callers(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "ASK_AGAIN_AFTER_S", 0.0)
    await system.hang(1)
    await asyncio.to_thread(wait_until, lambda: system.asked)
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *args, **options: system.getaddrinfo("db.example", *args))
    async with asyncio.timeout(PATIENCE_S):
        assert await resolve("0.silent", 80) == FOUND


async def test_a_hanging_name_has_two_threads_at_most(system: System, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "ASK_AGAIN_AFTER_S", 0.0)
    threads = threading.active_count()
    for _ in range(5):
        await system.hang(1)
    assert threading.active_count() <= threads + 2
    assert await system.recover() == [FOUND] * 5


async def test_each_address_is_tried_in_turn(system: System) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        _, writer = await connect_in_turn("two.example", lambda ip: asyncio.open_connection(ip, port))
        assert writer.get_extra_info("peername") == ("127.0.0.1", port)
        writer.close()


@pytest.mark.parametrize("ip", ["fe80::1", "fd00::1"])
async def test_an_address_keeps_its_zone(ip: str) -> None:
    assert [ip_of(address) for address in await resolve(f"{ip}%lo")] == [f"{ip}%1"]


@pytest.mark.parametrize(("host", "port"), [("a" * 70, 80), ("a..b", 80), ("127.0.0.1", 65536)])
async def test_invalid_input_raises_an_os_error(host: str, port: int) -> None:
    with pytest.raises(OSError, match="is not a valid"):
        await resolve(host, port)


def test_the_blocking_client_follows_a_slow_lookup_while_the_old_address_still_accepts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    real = socket.getaddrinfo
    ips = ["127.0.0.1"]

    def getaddrinfo(host: str, *args: Any, **options: Any) -> list[Any]:
        if host != "moving.example":
            return real(host, *args, **options)
        time.sleep(0.6)
        return [info for ip in ips for info in real(ip, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with socket.create_server(("127.0.0.1", 0)) as old:
        address = AgentAddress("http", "moving.example", old.getsockname()[1])
        assert peer_of(address) == "127.0.0.1"
        with socket.create_server(("127.0.0.3", address.port)):
            ips[:] = ["127.0.0.2", "127.0.0.3"]
            assert peer_of(address) == "127.0.0.3"


def test_the_blocking_client_connects_at_the_limit_of_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The job of ``lictor lock`` can reach that limit, and the session must still be renewed."""
    with socket.create_server(("127.0.0.1", 0)) as server, monkeypatch.context() as limit:
        address = AgentAddress("http", "localhost", server.getsockname()[1])
        assert peer_of(address) == "127.0.0.1"
        limit.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
        assert peer_of(address) == "127.0.0.1"


def peer_of(address: AgentAddress) -> str:
    with address.connect(TlsSettings(), PATIENCE_S) as connection:
        return str(connection.getpeername()[0])


def test_a_process_exits_while_a_lookup_hangs() -> None:
    program = """
import asyncio, contextlib, socket, threading
from raftstate.lookups import resolve
socket.getaddrinfo = lambda *_, **__: threading.Event().wait()
with contextlib.suppress(TimeoutError):
    asyncio.run(asyncio.wait_for(resolve("db.example"), 0.01))
"""
    subprocess.run([sys.executable, "-c", program], timeout=PATIENCE_S, check=True)
