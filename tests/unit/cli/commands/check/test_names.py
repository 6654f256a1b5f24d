"""How ``lictor check`` queries an agent's DNS."""

import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from dnslib import RR, DNSRecord

from cli.commands.check.dns import check_dns
from cli.commands.check.finding import FAILED, OK, WARNING
from tests.support.ports import free_ports


@contextmanager
def _dns(address: str) -> Iterator[int]:
    """Answer every question with an address, or with none if it is empty."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            data, sock = self.request
            reply = DNSRecord.parse(data).reply()
            for record in RR.fromZone(f"consul.service.consul. 0 A {address}") if address else ():
                reply.add_answer(record)
            sock.sendto(reply.pack(), self.client_address)

    with socketserver.UDPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server.server_address[1]
        server.shutdown()
        thread.join()


@pytest.mark.slow
def test_the_agents_dns() -> None:
    for address, status in (("10.0.0.1", OK), ("", WARNING)):
        with _dns(address) as port:
            assert check_dns(port, "127.0.0.1").status == status
    with _dns("") as port:
        assert "set-agent-token dns" in check_dns(port, "127.0.0.1", has_acls=True).hint
    (closed,) = free_ports(1)
    assert check_dns(closed, "127.0.0.1").status == FAILED
    assert f"allow UDP port {closed}" in check_dns(closed, "127.0.0.1").hint
