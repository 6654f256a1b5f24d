"""TCP between machines: latency, narrow links, firewall rules, retransmission, timeouts and resets.

Buffers have no limit.
"""

import errno
import itertools
import math
import select
import socket
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from typing import Any, NamedTuple

from tests.simulation.system.kernel import KERNEL, Machine, WaitQueue, os_error

LOOPBACK_S = 0.00005
RETRANSMIT_S_MIN = 0.2
RETRANSMIT_S_MAX = 8.0
CONNECT_TIMEOUT_S = 127.0
UNACKNOWLEDGED_S_MAX = 900.0
BURST_BYTES = 32 * 1024
"""How much one connection has in the queue of a narrow link. The connections take turns."""
ANY_ADDRESS = "0.0.0.0"


class Control(Enum):
    SYN = auto()
    SYN_ACK = auto()
    KEEPALIVE = auto()
    FIN = auto()
    RESET = auto()


class Packet(NamedTuple):
    source: Machine
    destination: Machine
    dialer: Machine
    """The machine that opened the connection."""


class Network:
    def __init__(self) -> None:
        self.machines: dict[str, Machine] = {}
        """By address."""
        self.names: dict[str, Callable[[], list[str]]] = {}
        """DNS: returns the current addresses of a name."""
        self.drop_rules: list[Callable[[Packet], bool]] = []
        self.latency_s = 0.001
        self.ephemeral_ports = itertools.cycle(range(32768, 61000))

    def delivers(self, packet: Packet) -> bool:
        if packet.source is packet.destination:
            return True
        return packet.destination.is_on and not any(drops(packet) for drops in self.drop_rules)


NETWORK = Network()


def is_loopback(address: str) -> bool:
    return address.startswith("127.") or address in (ANY_ADDRESS, "::", "::1")


def _is_slow(source: Machine, destination: Machine) -> bool:
    if source is destination:
        return False
    return math.isfinite(min(source.bytes_per_s, destination.bytes_per_s))


class Endpoint:
    """The kernel's side of a socket."""

    def __init__(self, machine: Machine, family: int, kind: int) -> None:
        self.machine = machine
        self.family = family
        self.kind = kind
        self.references = 0
        self.local = (ANY_ADDRESS, 0)
        self.remote = (ANY_ADDRESS, 0)
        self.peer: Endpoint | None = None
        self.options: dict[tuple[int, int], Any] = {}
        self.backlog: deque[Endpoint] | None = None
        self.error = 0
        self.is_connected = False
        self.is_ended = False
        self.changed = WaitQueue()
        self.pollers: dict[Any, int] = {}
        """The epoll instances that watch this socket, and its descriptor there."""
        self._dialer = machine
        self._booted_at = machine.booted_at
        self._received = bytearray()
        self._has_eof = False
        self._has_sent_eof = False
        self._is_closed = False
        self._unsent: deque[bytes | Control] = deque()
        self._arrives_at = 0.0
        """When the last burst on a slow link arrives. No later segment may overtake it."""
        self._bursts: deque[list[bytes | Control]] = deque()

    def events(self) -> int:
        if self.is_ended:
            failure = select.EPOLLERR if self.error else 0
            return select.EPOLLIN | select.EPOLLOUT | select.EPOLLRDHUP | select.EPOLLHUP | failure
        events = select.EPOLLOUT if self.is_connected else 0
        if self._received or self.backlog:
            events |= select.EPOLLIN
        if self._has_eof:
            events |= select.EPOLLIN | select.EPOLLRDHUP
        return events

    def bind(self, address: str, port: int) -> None:
        if not is_loopback(address) and address != self.machine.address:
            raise os_error(errno.EADDRNOTAVAIL)
        port = port or next(NETWORK.ephemeral_ports)
        if (self.kind, address, port) in self.machine.ports:
            raise os_error(errno.EADDRINUSE)
        self.local = (address, port)
        self.machine.ports[self.kind, address, port] = self

    def connect(self, address: str, port: int) -> None:
        self.remote = (address, port)
        source = "127.0.0.1" if is_loopback(address) else self.machine.address
        if not self.local[1]:
            self.local = (source, next(NETWORK.ephemeral_ports))
        self._send(Control.SYN)

    def read(self, size: int, *, peek: bool = False) -> bytes:
        if self._received:
            data = bytes(self._received[:size])
            if not peek:
                del self._received[:size]
            return data
        if self._has_eof:
            return b""
        if self.error:
            raise os_error(self.take_error())
        if self.is_ended:
            return b""
        raise os_error(errno.EAGAIN)

    def write(self, data: bytes) -> int:
        if self.is_ended or self._has_sent_eof:
            raise os_error(self.take_error() or errno.EPIPE)
        if not self.is_connected:
            raise os_error(errno.EAGAIN)
        self._send(bytes(data))
        return len(data)

    def take_error(self) -> int:
        error = self.error
        self.error = 0
        return error

    def shutdown(self) -> None:
        if self.is_connected and not self._has_sent_eof:
            self._has_sent_eof = True
            self._send(Control.FIN)

    def shutdown_reading(self) -> None:
        self._has_eof = True
        self._notify()

    def close(self) -> None:
        self._is_closed = True
        for poller, descriptor in list(self.pollers.items()):
            poller.unregister(descriptor)
        if self.machine.ports.get((self.kind, *self.local)) is self:
            del self.machine.ports[self.kind, *self.local]
        for waiting in self.backlog or ():
            waiting._send(Control.RESET)
        if not self.is_connected or not self.machine.is_on:
            self.end(0)
        elif self._received:
            self._send(Control.RESET)
        else:
            self.shutdown()

    def end(self, error: int) -> None:
        """Forget the connection, without telling the peer."""
        if not self.is_ended:
            self.is_ended = True
            self.error = error
            self._unsent.clear()
            self._notify()

    def keep_alive(self) -> None:
        """Probe the peer now, and then at the interval in the socket's options."""
        if self.is_ended or self._is_closed:
            return
        if self.is_connected:
            self._send(Control.KEEPALIVE)
        KERNEL.schedule(self.options.get((socket.IPPROTO_TCP, socket.TCP_KEEPIDLE), 7200), self.keep_alive)

    def _notify(self) -> None:
        self.changed.notify()
        for poller, descriptor in self.pollers.items():
            poller.notify(descriptor)

    def _destination(self) -> Machine | None:
        address = self.remote[0]
        return self.machine if is_loopback(address) else NETWORK.machines.get(address)

    def _send(self, segment: bytes | Control) -> None:
        if self.is_ended:
            return
        if not self._unsent:
            latency_s = LOOPBACK_S if self._destination() is self.machine else NETWORK.latency_s
            KERNEL.schedule(latency_s * (0.5 + KERNEL.random.expovariate(2)), self._transmit, KERNEL.now)
        self._unsent.append(segment)

    def _transmit(self, sent_at: float) -> None:
        if not self.machine.is_on or self.machine.booted_at != self._booted_at:
            self.end(0)
        if self.is_ended:
            return
        destination = self._destination()
        waited_s = KERNEL.now - sent_at
        if destination is not None and NETWORK.delivers(Packet(self.machine, destination, self._dialer)):
            if self._bursts or _is_slow(self.machine, destination):
                self._queue_burst(destination)
                return
            while self._unsent:
                self._deliver(self._unsent.popleft(), destination)
        elif waited_s >= self._timeout_s():
            self.end(errno.ETIMEDOUT)
        else:
            backoff_s = min(waited_s, RETRANSMIT_S_MAX, self._timeout_s() - waited_s)
            KERNEL.schedule(max(backoff_s, RETRANSMIT_S_MIN), self._transmit, sent_at)

    def _queue_burst(self, destination: Machine) -> None:
        """Put the next segments in the queues of both machines' links."""
        burst, size = self._take_burst()
        source = self.machine
        source.sending_until = max(KERNEL.now, source.sending_until) + size / source.bytes_per_s
        destination.receiving_until = max(KERNEL.now, destination.receiving_until) + size / destination.bytes_per_s
        sent_at = max(source.sending_until, destination.receiving_until)
        self._arrives_at = max(self._arrives_at, sent_at + source.delay_s + destination.delay_s)
        self._bursts.append(burst)
        KERNEL.schedule(self._arrives_at - KERNEL.now, self._deliver_burst, destination)
        if self._unsent:
            KERNEL.schedule(sent_at - KERNEL.now, self._transmit, sent_at)

    def _take_burst(self) -> tuple[list[bytes | Control], int]:
        burst: list[bytes | Control] = []
        size = 0
        while self._unsent and size < BURST_BYTES:
            segment = self._unsent.popleft()
            if isinstance(segment, bytes):
                if rest := segment[BURST_BYTES - size :]:
                    self._unsent.appendleft(rest)
                segment = segment[: BURST_BYTES - size]
                size += len(segment)
            burst.append(segment)
        return burst, size

    def _deliver_burst(self, destination: Machine) -> None:
        for segment in self._bursts.popleft():
            if not self.is_ended and destination.is_on:
                self._deliver(segment, destination)
            elif not self.is_ended:  # the segment is lost, and with it the other end
                self.end(errno.ETIMEDOUT)

    def _timeout_s(self) -> float:
        if timeout_ms := self.options.get((socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)):
            return timeout_ms / 1000
        return UNACKNOWLEDGED_S_MAX if self.is_connected else CONNECT_TIMEOUT_S

    def _deliver(self, segment: bytes | Control, destination: Machine) -> None:
        peer = self.peer
        if segment is Control.SYN:
            self._request_connection(destination)
        elif peer.is_ended or peer.machine is not destination:
            self.end(errno.ECONNRESET)
        elif segment is Control.SYN_ACK:
            self._establish()
        elif segment is Control.RESET:
            peer.end(errno.ECONNRESET)
        elif segment is Control.FIN:
            peer.shutdown_reading()
        elif peer._is_closed:
            peer._send(Control.RESET)
        elif segment is not Control.KEEPALIVE:
            peer._received += segment
            peer._notify()

    def _request_connection(self, destination: Machine) -> None:
        accepted = Endpoint(destination, self.family, self.kind)
        accepted.local = self.remote
        accepted.remote = self.local
        accepted._dialer = self.machine
        accepted.peer = self
        self.peer = accepted
        accepted._send(Control.SYN_ACK)

    def _establish(self) -> None:
        ports = self.machine.ports
        listener = ports.get((self.kind, *self.local)) or ports.get((self.kind, ANY_ADDRESS, self.local[1]))
        if listener is None or listener.backlog is None:
            self.peer.end(errno.ECONNREFUSED)
            return
        self.options = dict(listener.options)
        self.is_connected = True
        self.peer.is_connected = True
        listener.backlog.append(self)
        listener._notify()
        self.peer._notify()
