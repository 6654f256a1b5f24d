"""A burst of connections is accepted at once, and a flood is rationed."""

import asyncio
import errno
import itertools
import socket
from contextlib import ExitStack, closing
from typing import Any
from unittest.mock import Mock

import pytest
import uvloop
from aiohttp import web

from node.host import accepting
from node.host.accepting import BURST, PLAIN, TLS, UNRATIONED, Acceptor, Pace, listening_sockets
from node.host.http_site import HttpSite
from node.host.listeners import Endpoint
from tests.support.promises import eventually


def connect(stack: ExitStack, listening: socket.socket, count: int) -> None:
    for _ in range(count):
        stack.enter_context(socket.create_connection(listening.getsockname()[:2]))


async def batches(pace: Pace, count: int) -> list[int]:
    """Return how many of so many waiting connections each iteration accepts."""
    sizes = [0]

    def on_accept(sock: socket.socket, _: object) -> None:
        sock.close()
        sizes[-1] += 1

    with ExitStack() as stack, closing(Acceptor("test", on_accept, pace)) as acceptor:
        acceptor.add(socket.create_server(("127.0.0.1", 0), backlog=count))
        connect(stack, acceptor.sockets[0], count)
        for _ in range(2 * count):
            await asyncio.sleep(0)
            sizes.append(0)
    return [size for size in sizes if size]


@pytest.mark.parametrize(
    ("pace", "count", "expected"),
    [
        (PLAIN._replace(per_s=1e-6), BURST + 34, [64, 64, 22, 8, 4]),
        (UNRATIONED, BURST + 3, [64, 64, 3]),
        (TLS, 10, [4, 4, 2]),
        (TLS._replace(per_s=1e-6), BURST + 3, [4] * (BURST // 4) + [1] * 3),
    ],
)
def test_an_iteration_accepts_a_bounded_number(pace: Pace, count: int, expected: list[int]) -> None:
    assert uvloop.run(batches(pace, count)) == expected


def test_the_ration_does_not_refill_during_a_flood(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepting, "time", Mock(monotonic=itertools.count(1, 0.001).__next__))
    assert uvloop.run(batches(PLAIN, 2 * BURST))[-8:-1] == [8] * 7


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_burst_of_http_clients_needs_few_iterations(host: str) -> None:
    async def run() -> None:
        runner = web.AppRunner(web.Application())
        await runner.setup()
        sockets = await listening_sockets(Endpoint("test", host, 0))
        await HttpSite(runner, sockets).start()
        with ExitStack() as stack:
            connect(stack, sockets[0], 64)
            for _ in range(8):
                await asyncio.sleep(0)
            served = len(runner.server.connections)
        await runner.cleanup()
        assert served == 64
        assert {sock.fileno() for sock in sockets} == {-1}

    uvloop.run(run())


def test_accepting_resumes_after_a_lack_of_descriptors(caplog: pytest.LogCaptureFixture) -> None:
    errors = [OSError(errno.EMFILE, "Too many open files")]

    class Exhausted(socket.socket):
        def accept(self) -> Any:
            if errors:
                raise errors.pop()
            return super().accept()

    async def run() -> None:
        accepted: list[socket.socket] = []
        acceptor = Acceptor("test", lambda sock, _: accepted.append(sock), PLAIN)
        with ExitStack() as stack, closing(acceptor):
            acceptor.add(Exhausted(fileno=socket.create_server(("127.0.0.1", 0)).detach()))
            connect(stack, acceptor.sockets[0], 1)
            await eventually(lambda: accepted)
            accepted[0].close()

    uvloop.run(run())
    assert "test: cannot accept connections for now" in caplog.text
