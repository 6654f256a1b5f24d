"""Sockets in the app's network namespace, for a sidecar that runs outside it.

A socket stays in the namespace in which it was created. So a *namespace keeper* process inside creates them, and
passes them to the sidecar's processes.

All of those share one control socket, and use it only to send the keeper one end of a private channel. The keeper
greets on the channel once it is in a namespace, and closes it when that namespace ends. The messages are JSON arrays
on SOCK_SEQPACKET sockets. After an upgrade, a new sidecar talks to the old keeper, so messages must stay compatible.
"""

import asyncio
import errno
import json
import os
import select
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any

from raftstate.model.values.address import LOOPBACK, is_loopback

ATTACHED, FAILED = "attached", "failed"
"""From the keeper: its greeting; and ``[FAILED, errno]`` in response to a request."""
SOCKETS = "sockets"
"""``[SOCKETS, family, type, count]`` requests new sockets. The response repeats the request."""
LISTEN, UNLISTEN = "listen", "unlisten"
"""``[LISTEN, type, host, port, worker]`` requests a bound socket. The keeper keeps it open until ``UNLISTEN``, and
returns the same one to the next process. ``worker`` is -1 for a port that is not shared by SO_REUSEPORT."""
PACKETS = "packets"
"""``[PACKETS]`` requests the sockets of `proxy.listeners.handshakes`."""
ADDRESSES = "addresses"
"""``[ADDRESSES, port]`` asks where the app listens on a TCP port; 0 for any. The response is ``[ADDRESSES, …]``."""
BOUND = "bound"
"""Like `ADDRESSES`, for the addresses that the app has bound, including wildcards."""
ADDRESS_CACHE_S = 5.0
BATCH = 64
MESSAGE_BYTES_MAX = 4096
TIMEOUT_S = 5.0


def loopback_for(host: str) -> str:
    """Return the loopback address that stands for an app's registered ``host``."""
    return host if host == "localhost" or is_loopback(host) else LOOPBACK


def send(channel: socket.socket, message: Sequence[Any], descriptors: Sequence[int] = ()) -> None:
    """Send a message. Raises OSError."""
    socket.send_fds(channel, [json.dumps(message).encode()], descriptors)


def receive(channel: socket.socket) -> tuple[list[Any], list[int]]:
    """Receive a message and its descriptors. The message is empty if the other end is closed. Raises OSError."""
    data, descriptors, _, _ = socket.recv_fds(channel, MESSAGE_BYTES_MAX, BATCH)
    return (json.loads(data) if data else []), descriptors


class NamespaceLink:
    """One process's channel to the keeper. Requests block, but the keeper responds within microseconds."""

    def __init__(self, control_fd: int) -> None:
        """``control_fd`` remains the caller's."""
        self.attached = False
        """Whether the app's namespace exists. A container that is not running has none."""
        self._control_fd = control_fd
        self._listeners: list[Callable[[], None]] = []
        self._channel: socket.socket | None = None
        self._spare: dict[int, list[int]] = {socket.AF_INET: [], socket.AF_INET6: []}
        """Unused TCP sockets, by family."""
        self._prefetching = False
        self._app_hosts: dict[tuple[str, int], tuple[str, float]] = {}
        """The results of :meth:`app_host`, and when they expire."""
        self._loop = asyncio.get_running_loop()
        self._connect()

    def on_change(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` whenever :attr:`attached` changes."""
        self._listeners.append(listener)

    def tcp_socket(self, family: int) -> socket.SocketType:
        """Return a new non-blocking TCP socket. Raises OSError."""
        spare = self._spare[family]
        if not spare:
            self._finish_prefetch()
        if not spare:
            spare += self._request([SOCKETS, family, socket.SOCK_STREAM, BATCH])
        elif len(spare) == BATCH // 2 and not self._prefetching and self._channel is not None:
            with suppress(OSError):  # the reader notices a lost keeper
                send(self._channel, [SOCKETS, family, socket.SOCK_STREAM, BATCH])
                self._prefetching = True
        return socket.SocketType(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, spare.pop())

    def new_socket(self, family: int, kind: int) -> socket.socket:
        """Return a new non-blocking socket of any type. Raises OSError."""
        return self._one([SOCKETS, family, kind, 1])

    def app_host(self, host: str, port: int) -> str:
        """Return where to connect to a port of an app that is registered at ``host``: wherever it listens."""
        found, expires = self._app_hosts.get((host, port), ("", 0.0))
        if expires <= monotonic():
            preferred, addresses = loopback_for(host), self.app_addresses(port)
            found = preferred if not addresses or preferred in addresses else addresses[0]
            if addresses != []:  # an app that is starting must be found as soon as it listens
                self._app_hosts[host, port] = found, monotonic() + ADDRESS_CACHE_S
        return found

    def app_addresses(self, port: int = 0) -> list[str] | None:
        """Return the addresses at which the app listens on a TCP port, or on any; None if that is not known."""
        try:
            return self._exchange([ADDRESSES, port])[0][1:]
        except OSError:
            return None

    def bound_addresses(self, port: int) -> list[str] | None:
        """Return the addresses that the app has bound on a TCP port; None if that is not known."""
        try:
            return self._exchange([BOUND, port])[0][1:]
        except OSError:
            return None

    def packet_sockets(self) -> list[socket.socket]:
        """Return the sockets of `proxy.listeners.handshakes`; none if the rules do not log packets."""
        try:
            return [socket.socket(fileno=descriptor) for descriptor in self._request([PACKETS])]
        except OSError:
            return []

    def listen(self, kind: int, host: str, port: int, worker: int = -1) -> socket.socket:
        """Return a non-blocking socket that is bound, and for TCP listening. Raises OSError."""
        return self._one([LISTEN, kind, host, port, worker])

    def unlisten(self, kind: int, host: str, port: int, worker: int = -1) -> None:
        """Have the keeper close its copy of a bound socket."""
        with suppress(OSError):  # it is gone with the namespace
            self._request([UNLISTEN, kind, host, port, worker])

    def close(self) -> None:
        """Close the channel and the unused sockets. Idempotent."""
        self.attached = self._prefetching = False
        self._app_hosts.clear()
        if self._channel is not None:
            self._loop.remove_reader(self._channel)
            self._channel.close()
            self._channel = None
        for spare in self._spare.values():
            while spare:
                os.close(spare.pop())

    def _connect(self) -> None:
        """Offer the keeper a channel. The offer waits in the control socket until there is a namespace."""
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        try:
            with theirs, socket.socket(fileno=os.dup(self._control_fd)) as control:
                send(control, [], [theirs.fileno()])
        except OSError:  # the keeper has exited, which ends the sidecar
            ours.close()
            return
        ours.setblocking(False)
        self._channel = ours
        self._loop.add_reader(ours, self._on_readable)

    def _reconnect(self) -> None:
        was_attached = self.attached
        self.close()
        self._connect()
        if was_attached:
            self._loop.call_soon(self._notify)

    def _notify(self) -> None:
        for listener in self._listeners:
            listener()

    def _on_readable(self) -> None:
        with suppress(OSError):  # _receive has reconnected
            message, descriptors = self._receive(0.0)
            if message[0] == ATTACHED:
                self.attached = True
                self._notify()
            else:
                self._store_prefetched(message, descriptors)

    def _store_prefetched(self, message: list[Any], descriptors: list[int]) -> None:
        self._prefetching = False
        if message[0] == SOCKETS:
            self._spare[message[1]] += descriptors

    def _finish_prefetch(self) -> None:
        if self._prefetching:
            self._store_prefetched(*self._receive(TIMEOUT_S))

    def _one(self, request: list[Any]) -> socket.socket:
        sock = socket.socket(fileno=self._request(request)[0])
        sock.setblocking(False)
        return sock

    def _request(self, request: list[Any]) -> list[int]:
        _, descriptors = self._exchange(request)
        if not descriptors and request[0] != UNLISTEN:  # the kernel drops those that exceed our limit
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        return descriptors

    def _exchange(self, request: list[Any]) -> tuple[list[Any], list[int]]:
        self._finish_prefetch()
        if not self.attached or self._channel is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "the app's container or network namespace is gone")
        send(self._channel, request)
        message, descriptors = self._receive(TIMEOUT_S)
        if message[0] == FAILED:
            raise OSError(message[1], os.strerror(message[1]))
        return message, descriptors

    def _receive(self, timeout_s: float) -> tuple[list[Any], list[int]]:
        """Return the next message. Raises OSError, after reconnecting if the channel is no longer usable."""
        assert self._channel is not None
        poll = select.poll()
        poll.register(self._channel, select.POLLIN)
        if poll.poll(timeout_s * 1000):
            with suppress(OSError):
                message, descriptors = receive(self._channel)
                if message:
                    return message, descriptors
        elif not timeout_s:
            raise BlockingIOError  # a request has already read the message
        self._reconnect()
        raise ConnectionRefusedError(errno.ECONNREFUSED, "the namespace keeper does not respond")
