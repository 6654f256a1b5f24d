# mypy: disable-error-code="explicit-override"
"""Reads the data needed to select a listener: the PROXY protocol header and the TLS ClientHello's SNI.

The header is consumed. The ClientHello is only peeked at, and stays in the socket for whoever serves the connection.
"""

import os
import select
import socket
from collections.abc import Callable
from typing import Any, Final

from proxy.net.hello import BadClientHello, server_name
from proxy.net.mypyc_hints import mypyc_attr
from proxy.net.poller import READ, Handler, Poller
from proxy.net.proxy_protocol import HEADER_BYTES_MAX, BadProxyHeader, Endpoint, parse_header
from proxy.net.tcp import with_socket

HELLO_PEEK_BYTES: Final = 20 * 1024
_ENDED: Final = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR


class AcceptedSocket:
    """An accepted connection that has no transport yet."""

    def __init__(self, fd: int, address: tuple[Any, ...]) -> None:
        self.fd = fd
        self.address = address
        """The client's address: the peer's, unless a PROXY protocol header reported another."""
        self.destination: Endpoint | None = None
        """The address that the client connected to, if a PROXY protocol header reported it."""
        self.server_name = ""
        """The TLS SNI in lower case, if it was read."""

    def local_address(self) -> Endpoint:
        """Return the address that the client connected to."""
        if self.destination is not None:
            return self.destination
        sock = socket.socket(fileno=self.fd)
        try:
            name = sock.getsockname()
        finally:
            sock.detach()
        return str(name[0]), int(name[1])

    def close(self, alert: bytes = b"") -> None:
        """Close the connection, after sending a TLS alert if there is one."""
        try:
            if alert:
                os.read(self.fd, HELLO_PEEK_BYTES)  # with unread data, closing would reset the connection
                os.write(self.fd, alert)
        except OSError:
            pass  # the client is gone
        os.close(self.fd)


@mypyc_attr(allow_interpreted_subclasses=True)
class Preread(Handler):
    """Waits for the first bytes of one connection."""

    def __init__(
        self, poller: Poller, accepted: AcceptedSocket, done: Callable[[Preread, Exception | None], None]
    ) -> None:
        """``done`` is called once, with the error if there is one. The connection is then no longer watched."""
        self.accepted = accepted
        self._poller = poller
        self._done: Callable[[Preread, Exception | None], None] | None = done

    def start(self) -> None:
        """Begin to wait."""
        try:
            os.set_blocking(self.accepted.fd, False)
            self._poller.add(self.accepted.fd, self, READ)
        except OSError as error:
            self.stop(error)

    def stop(self, error: Exception | None) -> None:
        """Stop waiting, and report the outcome. Idempotent."""
        done, self._done = self._done, None
        if done is not None:
            self._poller.remove(self.accepted.fd)
            done(self, error)

    def on_ready(self, events: int) -> None:
        if self._done is None:
            return
        try:
            complete = self._read()
        except BlockingIOError:
            return
        except (OSError, BadProxyHeader, BadClientHello) as error:
            self.stop(error)
            return
        if complete:
            self.stop(None)
        elif events & _ENDED:
            self.stop(ConnectionAbortedError("peer closed the connection"))

    def on_failure(self, error: Exception) -> None:
        self.stop(error)

    def _read(self) -> bool:
        """Record what has arrived in :attr:`accepted`; return False if more is needed."""
        raise NotImplementedError

    def _peek(self, size: int) -> bytes:
        data: bytes = with_socket(self.accepted.fd, lambda sock: sock.recv(size, socket.MSG_PEEK))
        return data


class ProxyHeaderPreread(Preread):
    """Consumes the PROXY protocol header."""

    def _read(self) -> bool:
        header, accepted = parse_header(self._peek(HEADER_BYTES_MAX)), self.accepted
        if header is None:
            return False
        os.read(accepted.fd, header.size)
        if header.source is not None:
            accepted.address, accepted.destination = header.source, header.destination
        return True


class ServerNamePreread(Preread):
    """Finds the SNI."""

    def _read(self) -> bool:
        name = server_name(self._peek(HELLO_PEEK_BYTES))
        if name is not None:
            self.accepted.server_name = name
        return name is not None
