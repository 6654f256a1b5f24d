"""The pollers of a shared proxy take turns on one event loop."""

import asyncio
import socket
import ssl
import time
from contextlib import ExitStack, closing, suppress

import pytest

from proxy.net.poller import ACCEPT, READ, Handler, Poller
from proxy.net.protocol import TransportProtocol
from proxy.net.tls import TlsTransport
from tests.support.trust.certs import TestCA
from tests.support.trust.tls_peers import context


class Busy(Handler):
    """Always has more to read."""

    def __init__(self, poller: Poller, cost_s: float) -> None:
        self.poller, self.cost_s, self.calls = poller, cost_s, 0

    def on_ready(self, events: int) -> None:
        self.calls += 1
        time.sleep(self.cost_s)
        self.poller.mark_readable(self)


@pytest.mark.parametrize(
    ("count", "cost_s", "events"), [(1, 0.0, ACCEPT), (10, 0.003, READ)], ids=["transfer", "handshakes"]
)
async def test_a_busy_poller_gets_one_short_turn_per_iteration(count: int, cost_s: float, events: int) -> None:
    with ExitStack() as stack, closing(Poller()) as poller:
        handlers = [Busy(poller, cost_s) for _ in range(count)]
        for handler in handlers:
            ours, theirs = map(stack.enter_context, socket.socketpair())
            theirs.send(b"x")
            poller.add(ours.fileno(), handler, events)
        for _ in range(30):
            await asyncio.sleep(0)
        assert all(handler.calls for handler in handlers)
        assert sum(handler.calls for handler in handlers) <= 2 * 30


async def test_a_client_that_gave_up_in_the_backlog_costs_no_handshake() -> None:
    ca, hello = TestCA(), ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context(ca.leaf("web"), ca.root_pem).wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
    ):
        client.sendall(hello.read())
        client.shutdown(socket.SHUT_WR)
        with closing(Poller()) as poller:
            transport = TlsTransport(
                poller, TransportProtocol(), context(ca.leaf("db"), ca.root_pem, server=True), server=True
            )
            sock, address = listener.accept()
            transport.accepted(sock.detach(), address)
            with pytest.raises(ConnectionAbortedError):
                await transport.handshake()
        assert client.recv(1) == b""
