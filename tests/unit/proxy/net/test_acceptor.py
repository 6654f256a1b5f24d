"""The acceptor needs only a socket's public methods."""

import socket
from types import SimpleNamespace

from proxy.net.acceptor import Acceptor
from proxy.net.poller import ACCEPT


async def test_it_accepts_without_the_private_method():
    taken = []
    poller = SimpleNamespace(add=lambda *_: None, remove=lambda *_: None)

    def take(fd, address):
        taken.append((fd, address))
        acceptor.stop()

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        acceptor = Acceptor(poller, SimpleNamespace(fileno=server.fileno, accept=server.accept), take)
        acceptor.start()
        acceptor.on_ready(ACCEPT)
        ((fd, address),) = taken
        with socket.socket(fileno=fd) as accepted:
            assert accepted.getpeername() == address == client.getsockname()
