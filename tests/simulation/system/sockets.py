"""The interfaces of `socket` and `select`, on the simulated network. Datagram sockets bind, but carry nothing."""

import errno
import io
import ipaddress
import math
import select
import socket
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tests.simulation.system.kernel import KERNEL, WaitQueue, os_error, sleep
from tests.simulation.system.network import ANY_ADDRESS, NETWORK, Endpoint

UNIX_ADDRESS = ("127.0.0.1", 1)
"""Stands in for the one named Unix socket of a machine. A plain file stands in for its name."""
UNIX_PATH = (-1, 0)
"""Stores that name among a listener's options, which its connections inherit."""
BUSY_POLLS_MAX = 20
BUSY_S = 0.0005
"""The time that passes when a loop has polled `BUSY_POLLS_MAX` times, so that a busy one cannot stop the clock."""


def endpoint_of(descriptor: int) -> Endpoint:
    try:
        return KERNEL.process.descriptors[descriptor]
    except KeyError:
        raise os_error(errno.EBADF) from None


def close(descriptor: int) -> None:
    KERNEL.process.close_descriptor(descriptor)


class Socket:
    proto = 0
    _descriptor = -1

    def __init__(self, family: int = socket.AF_INET, type: int = socket.SOCK_STREAM, proto: int = 0, fileno=None):
        self._process = KERNEL.process
        self._timeout_s = 0.0 if type & socket.SOCK_NONBLOCK else None
        if fileno is None:
            fileno = self._process.add_descriptor(Endpoint(KERNEL.machine, family, type & ~socket.SOCK_NONBLOCK))
        self.family = endpoint_of(fileno).family
        self.type = endpoint_of(fileno).kind
        self._descriptor = fileno

    @property
    def endpoint(self) -> Endpoint:
        return endpoint_of(self._descriptor)

    def _ready(self, events: int) -> Endpoint:
        """Return the endpoint; for a blocking socket, once it has one of the events."""
        endpoint = self.endpoint
        if self._timeout_s != 0 and not endpoint.changed.wait_for(
            lambda: endpoint.events() & events, self._timeout_s
        ):
            raise TimeoutError("timed out")
        return endpoint

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *details: object) -> None:
        self.close()

    def __del__(self) -> None:
        self.close()

    def close(self) -> None:
        descriptor = self.detach()
        if descriptor in self._process.descriptors:
            self._process.close_descriptor(descriptor)

    def detach(self) -> int:
        descriptor = self._descriptor
        self._descriptor = -1
        return descriptor

    def dup(self) -> Socket:
        copy = Socket(fileno=self._process.add_descriptor(self.endpoint))
        copy.settimeout(self._timeout_s)
        return copy

    def fileno(self) -> int:
        return self._descriptor

    def setblocking(self, blocking: bool) -> None:
        self._timeout_s = None if blocking else 0.0

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s

    def gettimeout(self) -> float | None:
        return self._timeout_s

    def setsockopt(self, level: int, option: int, value: Any) -> None:
        self.endpoint.options[level, option] = value
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE):
            KERNEL.schedule(value, self.endpoint.keep_alive)

    def getsockopt(self, level: int, option: int, size: int = 0) -> int | bytes:
        if (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO):
            return bytes(size)  # a proxy closes a connection whose state it cannot read
        if (level, option) == (socket.SOL_SOCKET, socket.SO_PEERCRED):
            return bytes(size)  # every process belongs to root
        if size:
            raise os_error(errno.ENOPROTOOPT)
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ERROR):
            return self.endpoint.take_error()
        return self.endpoint.options.get((level, option), 0)

    def getsockname(self) -> tuple[str, int] | str:
        return self.endpoint.options.get(UNIX_PATH, self.endpoint.local)

    def getpeername(self) -> tuple[str, int]:
        if not self.endpoint.is_connected or self.endpoint.is_ended:
            raise os_error(errno.ENOTCONN)
        return self.endpoint.remote

    def bind(self, address: tuple[str, int] | str) -> None:
        if self.family == socket.AF_UNIX:
            Path(address).write_bytes(b"")
            self.endpoint.options[UNIX_PATH] = address
            address = UNIX_ADDRESS
        self.endpoint.bind(address[0] or ANY_ADDRESS, address[1])

    def listen(self, backlog: int = 0) -> None:
        if self.endpoint.backlog is None:
            self.endpoint.backlog = deque()

    def _accept(self) -> tuple[int, tuple[str, int]]:
        backlog = self._ready(select.EPOLLIN).backlog
        if not backlog:
            raise os_error(errno.EAGAIN)
        accepted = backlog.popleft()
        return self._process.add_descriptor(accepted), accepted.remote

    def accept(self) -> tuple[Socket, tuple[str, int]]:
        descriptor, address = self._accept()
        return Socket(fileno=descriptor), address

    def connect_ex(self, address: tuple[str, int]) -> int:
        if self.family == socket.AF_UNIX:
            if not Path(address).is_file():
                return errno.ENOENT
            address = UNIX_ADDRESS
        self.endpoint.connect(*address[:2])
        if self._timeout_s == 0:
            return errno.EINPROGRESS
        return self._ready(select.EPOLLOUT).take_error()

    def connect(self, address: tuple[str, int]) -> None:
        if code := self.connect_ex(address):
            raise os_error(code)

    def shutdown(self, how: int) -> None:
        self.endpoint.shutdown()
        if how == socket.SHUT_RDWR:
            self.endpoint.shutdown_reading()

    def send(self, data: bytes, flags: int = 0) -> int:
        return self.endpoint.write(data)

    sendall = send

    def sendmsg(self, buffers: Iterable[bytes]) -> int:
        return self.send(b"".join(buffers))

    def recv(self, size: int, flags: int = 0) -> bytes:
        return self._ready(select.EPOLLIN).read(size, peek=bool(flags and flags & socket.MSG_PEEK))

    def recvfrom(self, size: int) -> tuple[bytes, tuple[str, int]]:
        return self.recv(size), self.endpoint.remote

    def recv_into(self, buffer: memoryview) -> int:
        data = self.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(socket.SocketIO(self.dup(), mode))

    _decref_socketios = close


def socketpair(*args: int) -> tuple[Socket, Socket]:
    pair = (Socket(socket.AF_UNIX), Socket(socket.AF_UNIX))
    for one, other in (pair, reversed(pair)):
        one.endpoint.peer = other.endpoint
        one.endpoint.is_connected = True
    return pair


def getaddrinfo(host: str | None, port: int | None, family=0, type=0, proto=0, flags=0) -> list[tuple[Any, ...]]:
    results = []
    for address in _resolve(host or ANY_ADDRESS):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        results.append((family, type or socket.SOCK_STREAM, proto, "", (address, int(port or 0))))
    return results


def _resolve(host: str) -> list[str]:
    if host == "localhost":
        return ["127.0.0.1"]
    if host in NETWORK.names:
        return NETWORK.names[host]()
    try:
        return [str(ipaddress.ip_address(host))]
    except ValueError:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known") from None


class Epoll:
    def __init__(self) -> None:
        self.closed = False
        self._watched: dict[int, tuple[Endpoint, int]] = {}
        self._candidates: dict[int, None] = {}
        """The descriptors that may be ready."""
        self._changed = WaitQueue()
        self._polls = 0

    def register(self, descriptor: int, events: int) -> None:
        if descriptor in self._watched:
            raise os_error(errno.EEXIST)
        self.modify(descriptor, events)

    def modify(self, descriptor: int, events: int) -> None:
        endpoint = endpoint_of(descriptor)
        endpoint.pollers[self] = descriptor
        self._watched[descriptor] = (endpoint, events | select.EPOLLERR | select.EPOLLHUP)
        self.notify(descriptor)

    def unregister(self, descriptor: int) -> None:
        if descriptor not in self._watched:
            raise os_error(errno.ENOENT)
        endpoint, _ = self._watched.pop(descriptor)
        endpoint.pollers.pop(self, None)
        self._candidates.pop(descriptor, None)

    def notify(self, descriptor: int) -> None:
        self._candidates[descriptor] = None
        self._changed.notify()

    def poll(self, timeout_s: float | None = None, events_max: int = -1) -> list[tuple[int, int]]:
        self._polls += 1
        if self._polls % BUSY_POLLS_MAX == 0:
            sleep(BUSY_S)
        if timeout_s is None or timeout_s < 0:
            return self._changed.wait_for(self._ready)
        return self._changed.wait_for(self._ready, math.ceil(timeout_s * 1000) / 1000)

    def _ready(self) -> list[tuple[int, int]]:
        ready = []
        for descriptor in tuple(self._candidates):
            endpoint, wanted = self._watched[descriptor]
            if events := endpoint.events() & wanted:
                ready.append((descriptor, events))
            if not events or wanted & select.EPOLLET:
                del self._candidates[descriptor]
        return ready

    def close(self) -> None:
        self.closed = True
        for descriptor in list(self._watched):
            self.unregister(descriptor)


class Poll:
    def __init__(self) -> None:
        self._wanted: dict[int, int] = {}

    def register(self, sock: Socket | int, events: int) -> None:
        self._wanted[sock if isinstance(sock, int) else sock.fileno()] = events

    def poll(self, timeout_ms: float = -1) -> list[tuple[int, int]]:
        epoll = Epoll()
        for descriptor, events in self._wanted.items():
            epoll.register(descriptor, events)
        ready = epoll.poll(timeout_ms / 1000)
        epoll.close()
        return ready
