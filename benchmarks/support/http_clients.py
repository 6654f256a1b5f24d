"""HTTP/1.1 clients that keep their connections between the turns of a comparison, or connect for each request."""

import select
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import closing

import httptools

TIMEOUT_S = 60.0


class _Connection:
    def __init__(self, address: tuple[str, int], tls: ssl.SSLContext | None) -> None:
        self.socket = socket.create_connection(address)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket)
        self.responses = 0
        self.sent_at = 0.0
        self._parser = httptools.HttpResponseParser(self)

    def send(self, request: bytes) -> None:
        self.sent_at = time.perf_counter()
        self.socket.sendall(request)

    def receive(self) -> bool:
        """Read once, and return whether the response is complete."""
        before = self.responses
        data = self.socket.recv(65536)
        if not data:
            raise ConnectionError("the server closed a connection")
        self._parser.feed_data(data)
        if self.responses == before:
            return False
        if self._parser.get_status_code() != 200:
            raise ConnectionError(f"a request failed: {data[:500]!r}")
        return True

    def on_message_complete(self) -> None:
        self.responses += 1


class Clients:
    """So many clients, each of which sends its next request when it has a response. They connect on first use."""

    def __init__(
        self,
        address: tuple[str, int],
        requests: Iterator[bytes],
        count: int,
        tls: ssl.SSLContext | None = None,
        *,
        reconnects: bool = False,
    ) -> None:
        """``reconnects``: whether each request has a connection of its own."""
        self._reconnects = reconnects
        self.first_latencies_s: list[float] = []
        """Of the last turn's requests that were the first on their connections."""
        self._connect: Callable[[], _Connection] = lambda: _Connection(address, tls)
        self._requests = requests
        self._count = count
        self._connections: dict[int, _Connection] = {}

    def send(self, each: int) -> list[float]:
        """Send so many requests for each client, and return their latencies. Raises OSError unless all get a 200."""
        latencies_s: list[float] = []
        self.first_latencies_s = []
        total = each * self._count
        with select.epoll() as poller:
            self._start(poller)
            while len(latencies_s) < total:
                events = poller.poll(TIMEOUT_S)
                if not events:
                    raise TimeoutError(f"no response in {TIMEOUT_S:g} s")
                for fd, _ in events:
                    connection = self._connections[fd]
                    if not connection.receive():
                        continue
                    latencies_s.append(time.perf_counter() - connection.sent_at)
                    if connection.responses == 1:
                        self.first_latencies_s.append(latencies_s[-1])
                    has_more = len(latencies_s) + self._count <= total
                    if self._reconnects:
                        self._connections.pop(fd).socket.close()
                        if has_more:
                            self._begin(self._connect(), poller)
                    elif has_more:
                        connection.send(next(self._requests))
                    else:
                        poller.unregister(fd)
        return latencies_s

    def _start(self, poller: select.epoll) -> None:
        idle = list(self._connections.values())
        for _ in range(self._count):
            self._begin(idle.pop() if idle else self._connect(), poller)

    def _begin(self, connection: _Connection, poller: select.epoll) -> None:
        self._connections[connection.socket.fileno()] = connection
        poller.register(connection.socket, select.EPOLLIN)
        connection.send(next(self._requests))

    def send_and_close(self, each: int = 1) -> list[float]:
        """Like `send`, but the next turn has new connections."""
        with closing(self):
            return self.send(each)

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].socket.close()
