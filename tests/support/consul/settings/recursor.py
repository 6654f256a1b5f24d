"""A DNS server for ``recursors``."""

import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from dnslib import RR, A, DNSRecord


@contextmanager
def recursor(port: int, address: str) -> Iterator[None]:
    """Answer every query on a UDP port with an address. Without an address, never answer."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            data, sock = self.request
            if address:
                reply = DNSRecord.parse(data).reply()
                reply.add_answer(RR(reply.q.qname, rdata=A(address)))
                sock.sendto(reply.pack(), self.client_address)

    with socketserver.UDPServer(("127.0.0.1", port), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.1,))
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()
