"""Accepting connections from a listening socket, in batches of limited size."""

import asyncio
import logging
import socket
from collections.abc import Callable
from functools import partial
from typing import Any, override

from proxy.logs.limited_log import BurstLog
from proxy.net.descriptors import EXHAUSTION
from proxy.net.poller import ACCEPT, Handler, Poller

log = logging.getLogger("lictor.proxy")

ACCEPTS_PER_TURN = 64
PAUSE_S = 0.1
"""How long to pause after ``accept`` fails. Meanwhile new connections wait in the kernel's backlog."""

OnAccept = Callable[[int, tuple[Any, ...]], None]
"""Receives a connection: its descriptor, which the callee now owns, and the peer's address."""


def _accept_descriptor(sock: socket.socket) -> tuple[int, tuple[Any, ...]]:
    accepted, address = sock.accept()
    return accepted.detach(), address


class Acceptor(Handler):
    """Accepts connections on ``sock`` and passes them to ``on_accept`` once started."""

    def __init__(self, poller: Poller, sock: socket.socket, on_accept: OnAccept) -> None:
        self._poller = poller
        self._sock = sock
        self._fd = sock.fileno()
        self._accept = getattr(sock, "_accept", None) or partial(_accept_descriptor, sock)
        """The public method makes a socket object, which adds up to a tenth to the cost of a proxied connection."""
        self._on_accept = on_accept
        self._log = BurstLog(log)
        self._accepting = False
        self._closed = False
        self._retry_timer: asyncio.TimerHandle | None = None

    @property
    def address(self) -> tuple[str, int]:
        """Where the socket listens."""
        name = self._sock.getsockname()
        return str(name[0]), int(name[1])

    def start(self) -> None:
        """Start or resume accepting connections. Idempotent."""
        if not self._accepting and not self._closed:
            try:
                self._poller.add(self._fd, self, ACCEPT)
            except OSError as error:
                # Most likely this user has reached the limit on epoll watches.
                self._retry_later(error)
            else:
                self._accepting = True
                self._cancel_retry()

    def _retry_later(self, error: OSError) -> None:
        EXHAUSTION.record(error)
        self._log.warning(f"cannot accept connections: {error.strerror}; trying again shortly")
        self._cancel_retry()  # one timer, however often start() is called
        self._retry_timer = asyncio.get_running_loop().call_later(PAUSE_S, self.start)

    def _cancel_retry(self) -> None:
        if self._retry_timer is not None:
            self._retry_timer.cancel()
            self._retry_timer = None

    def stop(self) -> None:
        """Stop accepting, and leave new connections in the kernel's backlog. Idempotent."""
        self._cancel_retry()
        if self._accepting:
            self._accepting = False
            self._poller.remove(self._fd)

    def close(self) -> None:
        """Stop accepting, and close the socket."""
        self.stop()
        self._closed = True
        self._sock.close()

    @override
    def on_ready(self, events: int) -> None:
        for _ in range(ACCEPTS_PER_TURN):
            if not self._accepting:
                break
            try:
                fd, address = self._accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                break
            except OSError as error:
                # Most likely out of descriptors.
                self.stop()
                self._retry_later(error)
                break
            try:
                self._on_accept(fd, address)
            except OSError as error:
                self._log.warning(f"a connection from {address[0]} was lost immediately: {error.strerror}")

    @override
    def on_failure(self, error: Exception) -> None:
        """Ignore the failure of one connection; the others continue."""
