# mypy: disable-error-code="explicit-override"
"""TLS transports on a :class:`~proxy.net.tcp.TcpTransport`, with the same interface as asyncio's.

They differ from asyncio's in performance and in how they close:

- A small record takes one read and one decryption. asyncio keeps decrypting until OpenSSL raises an exception.
- Written data is encrypted and sent immediately.
- Closing does not discard data in transit to the peer.
- Half-close is supported, since in TLS 1.3 a close_notify applies to one direction only (RFC 8446, section 6.1).
"""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from typing import Any, Final

from proxy.net.poller import Poller
from proxy.net.protocol import NO_PROTOCOL, TransportProtocol
from proxy.net.tcp import READ_MAX_BYTES, Address, SocketSource, TcpTransport

RECORD_BYTES: Final = 16 * 1024
"""Maximum plaintext in one record (RFC 8446, section 5.1), and so the most that one decryption returns."""
_HEADER_BYTES: Final = 5
_RECORD_MAX_BYTES: Final = _HEADER_BYTES + RECORD_BYTES + 256
"""Largest encrypted record (RFC 8446, section 5.2)."""
_UNKNOWN: Final = -1
READ_BYTES: Final = READ_MAX_BYTES + READ_MAX_BYTES // 64
"""Largest read. It fits the largest read from an app, plus the headers that mux and TLS add."""


def _is_client_hello(data: bytes) -> bool:
    """Whether data starts with a handshake record (22) that starts with a ClientHello (1)."""
    return len(data) > _HEADER_BYTES and data[0] == 22 and data[_HEADER_BYTES] == 1


class TlsTransport(TransportProtocol):
    """A TLS connection. Its protocol is called once the handshake is complete; a failed handshake is reported by
    :meth:`handshake` only."""

    __slots__ = (
        "_closing",
        "_decrypt",
        "_done",
        "_encrypt",
        "_feed",
        "_handshake_step",
        "_in_handshake",
        "_incoming",
        "_object",
        "_on_handshake_done",
        "_on_hello",
        "_outgoing",
        "_peer_ended",
        "_protocol",
        "_read_ciphertext",
        "_record_bytes_missing",
        "_server",
        "_tcp",
        "_wrote_eof",
        "has_connected",
    )  # fmt: skip

    def __init__(
        self,
        poller: Poller,
        protocol: TransportProtocol,
        context: ssl.SSLContext,
        *,
        server: bool,
        server_name: str = "",
        session: ssl.SSLSession | None = None,
        on_handshake_done: Callable[[TlsTransport, Exception | None], None] | None = None,
        on_hello: Callable[[bytes], None] | None = None,
    ) -> None:
        """``session`` is a session of this context to resume.

        ``on_handshake_done`` is called when the handshake ends, with the error if it failed; :meth:`handshake` is
        then not awaited. ``on_hello`` receives the peer's handshake bytes before they are processed.
        """
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._object = context.wrap_bio(
            self._incoming,
            self._outgoing,
            server_side=server,
            server_hostname=server_name or None,
            session=session,
        )
        # SSLObject's methods are Python wrappers around these, and cost as much as processing a small record.
        inner: Any = getattr(self._object, "_sslobj", self._object)
        self._decrypt, self._encrypt = inner.read, inner.write
        self._handshake_step = inner.do_handshake
        self._read_ciphertext = self._outgoing.read
        self._feed = self._incoming.write
        self._protocol = protocol
        self._tcp = TcpTransport(poller, self, READ_BYTES)
        self._server = server
        self.has_connected = False
        """Whether the TCP connection was established, which needs only the peer's kernel."""
        self._in_handshake = True
        """Whether the handshake is in progress."""
        self._on_handshake_done, self._on_hello = on_handshake_done, on_hello
        self._done: asyncio.Future[None] | None = (
            asyncio.get_running_loop().create_future() if on_handshake_done is None else None
        )
        """The future that :meth:`handshake` awaits; None with ``on_handshake_done``, or after it has raised."""
        self._closing = False
        self._record_bytes_missing = _UNKNOWN
        """Bytes needed to complete the partial record that OpenSSL holds; 0 if it holds none."""
        self._peer_ended = self._wrote_eof = False

    async def handshake(self) -> None:
        """Wait for the handshake to end, after :meth:`accepted` or :meth:`connect`. Has no timeout.

        Raises ssl.SSLError when the handshake fails, OSError when the connection cannot be made or is lost. The
        connection is then closed, as it is when the caller is cancelled.
        """
        if self._done is None:
            raise ConnectionAbortedError("the handshake has failed")
        try:
            await self._done
        except BaseException:
            self.abort()
            self._done = None  # breaks a reference cycle: the raised error's traceback refers to this object
            raise

    def accepted(self, fd: int, peername: tuple[Any, ...]) -> None:
        """Take over an accepted connection. Raises OSError."""
        self._tcp.accepted(fd, peername)

    def connect(self, addresses: Sequence[Address], source: SocketSource | None = None) -> None:
        """Connect to the first address that accepts, with sockets from ``source`` if it is given."""
        self._tcp.connect(addresses, source)

    # Handshake

    def _continue_handshake(self) -> None:
        if not self._in_handshake:
            return
        try:
            self._handshake_step()
        except ssl.SSLWantReadError:
            self._send()
            return
        except ssl.SSLError as error:
            self._send()  # the alert with the reason
            self._handshake_failed(error)
            self._tcp.abort()
            return
        self._in_handshake = False
        self._on_hello = None
        on_handshake_done, self._on_handshake_done = self._on_handshake_done, None
        if on_handshake_done is not None:
            if self._object.version() != "TLSv1.3":
                self._send()  # in TLS 1.3 only session tickets are pending, and they go out with the first write
            on_handshake_done(self, None)
        else:
            self._send()
            if self._done is not None and not self._done.done():
                self._done.set_result(None)
        self._protocol.connection_made(self)
        if self._incoming.pending:
            self.data_received(b"")

    def _handshake_failed(self, error: Exception) -> None:
        self._in_handshake = False
        self._closing = True
        self._protocol = NO_PROTOCOL  # connection_made was never called, so skip connection_lost too
        on_handshake_done, self._on_handshake_done = self._on_handshake_done, None
        if on_handshake_done is not None:
            on_handshake_done(self, error)
        elif self._done is not None and not self._done.done():
            self._done.set_exception(error)

    # TransportProtocol: called by the TCP connection

    def connection_made(self, transport: Any) -> None:
        self.has_connected = True
        if not self._server:  # a server has nothing to do before the ClientHello
            self._continue_handshake()

    def data_received(self, data: bytes) -> None:
        if self._closing or self._peer_ended:
            # Data is ignored after the peer has closed its side (RFC 8446, section 6.1), and while we are closing.
            return
        if self._in_handshake:
            if self._on_hello is not None:
                self._on_hello(data)
            if _is_client_hello(data) and self._tcp.peer_has_closed():
                # Under overload, handshakes for clients that have given up would make the next ones time out too.
                self._handle_eof(notified=False)
                return
            self._feed(data)
            self._continue_handshake()
            return
        at_eof = False
        size = len(data)
        try:
            if size > 5 and data[3] << 8 | data[4] == size - 5 and not self._record_bytes_missing:
                # Exactly one record, by its length field (RFC 8446, section 5.1), which bounds the plaintext.
                self._feed(data)
                plaintext = self._decrypt(size)
                at_eof = not plaintext
            elif self._record_bytes_missing != _UNKNOWN:
                plaintext, at_eof = self._decrypt_records(data)
            else:
                plaintext, at_eof = self._decrypt_any(data)
        except ssl.SSLWantReadError:
            self._send()  # no app data: a ticket, or a key update that needs a reply
            return
        except ssl.SSLZeroReturnError:  # an empty read, after both directions have ended
            plaintext, at_eof = b"", True
        except ssl.SSLError as error:
            self._fail(error)
            return
        if plaintext:
            self._protocol.data_received(plaintext)
        if at_eof:
            self._handle_eof(notified=True)

    def _decrypt_records(self, data: bytes) -> tuple[bytes, bool]:
        """Return the content of the records that ``data`` completes, and whether the peer has closed its side.
        Raises ssl.SSLError.

        Records are fed to OpenSSL one at a time, so that each is still in the CPU cache when it is decrypted.
        """
        view, at, size = memoryview(data), 0, len(data)
        pieces: list[bytes] = []
        while at < size:
            missing = self._record_bytes_missing
            if not missing:
                if size - at >= _HEADER_BYTES:
                    missing = _HEADER_BYTES + (data[at + 3] << 8 | data[at + 4])
                if not missing or missing > _RECORD_MAX_BYTES:
                    # Leave an incomplete or invalid header to OpenSSL.
                    plaintext, at_eof = self._decrypt_any(view[at:])
                    pieces.append(plaintext)
                    return b"".join(pieces), at_eof
            count = min(missing, size - at)
            self._feed(view[at : at + count])
            at += count
            self._record_bytes_missing = missing - count
            if count == missing:
                try:
                    plaintext = self._decrypt(RECORD_BYTES)
                except ssl.SSLWantReadError:
                    self._send()  # as above
                    continue
                except ssl.SSLZeroReturnError:
                    return b"".join(pieces), True
                if not plaintext:
                    return b"".join(pieces), True
                pieces.append(plaintext)
        return b"".join(pieces), False

    def _decrypt_any(self, data: bytes | memoryview) -> tuple[bytes, bool]:
        """As :meth:`_decrypt_records`, when the position of the next record is unknown."""
        self._record_bytes_missing = _UNKNOWN
        self._feed(data)
        pieces: list[bytes] = []
        try:
            while True:
                plaintext = self._decrypt(RECORD_BYTES)
                if not plaintext:
                    return b"".join(pieces), True
                pieces.append(plaintext)
                if not self._incoming.pending:
                    break
            self._record_bytes_missing = 0
        except ssl.SSLWantReadError:
            self._send()
        except ssl.SSLZeroReturnError:
            return b"".join(pieces), True
        return b"".join(pieces), False

    def _fail(self, error: ssl.SSLError) -> None:
        self._send()
        self._closing = True
        self._tcp.end(error)

    def eof_received(self) -> bool:
        self._handle_eof(notified=False)
        return True  # keep it open: close() ends it

    def _handle_eof(self, *, notified: bool) -> None:
        """Handle EOF from the peer.

        After a close_notify (``notified``) we may keep writing. A TCP EOF without one may mean a lost connection.
        """
        if self._in_handshake:
            self._handshake_failed(ConnectionAbortedError("peer closed the connection during the handshake"))
            self._tcp.abort()
        elif not self._peer_ended:
            self._peer_ended = True
            keep_open = not self._closing and self._protocol.eof_received()
            if not (keep_open and notified) or self._wrote_eof:
                self.close()

    def connect_failed(self, error: OSError) -> None:
        """Handle a failure to connect."""
        self.connection_lost(error)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._in_handshake:
            self._handshake_failed(exc or ConnectionAbortedError("connection was lost"))
        else:
            self._closing = True
            protocol, self._protocol = self._protocol, NO_PROTOCOL  # breaks the cycle, as in TcpTransport
            protocol.connection_lost(exc)

    def pause_writing(self) -> None:
        if not self._in_handshake:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if not self._in_handshake:
            self._protocol.resume_writing()

    # As asyncio.Transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._closing or self._in_handshake or not data:
            return
        try:
            sent = self._encrypt(data)
            if sent < len(data):
                view = memoryview(data)
                while sent < len(data):
                    sent += self._encrypt(view[sent:])
        except ssl.SSLError as error:
            self._fail(error)
            return
        self._tcp.write(self._read_ciphertext())

    def write_pieces(self, pieces: Sequence[bytes | bytearray | memoryview]) -> None:
        """Write the pieces as if they were joined, with one system call.

        Pieces are packed into full TLS records, so that a short one, such as a frame header, does not get a record of
        its own. Only short pieces are copied.
        """
        if self._closing or self._in_handshake:
            return
        record: list[bytes | bytearray | memoryview] = []
        room = RECORD_BYTES  # bytes left in the record that is being assembled
        try:
            for piece in pieces:
                size = len(piece)
                if size < room:
                    record.append(piece)
                    room -= size
                    continue
                view = memoryview(piece)
                offset = 0
                if record:
                    record.append(view[:room])
                    self._encrypt(b"".join(record))
                    record = []
                    offset, room = room, RECORD_BYTES
                while size - offset >= RECORD_BYTES:
                    offset += self._encrypt(view[offset : offset + RECORD_BYTES])
                if offset < size:
                    record.append(view[offset:])
                    room -= size - offset
            if record:
                self._encrypt(b"".join(record))
        except ssl.SSLError as error:
            self._fail(error)
            return
        self._tcp.write(self._read_ciphertext())

    def _send(self) -> None:
        if self._outgoing.pending:
            self._tcp.write(self._outgoing.read())

    def write_eof(self) -> None:
        """Half-close with a close_notify. The connection ends once the peer has closed its side too."""
        if not self._closing and not self._wrote_eof:
            self._send_close_notify()

    def _send_close_notify(self) -> None:
        self._wrote_eof = True
        try:
            self._object.unwrap()
        except ssl.SSLError:
            pass  # the peer's close_notify has not arrived yet
        self._send()

    def close(self) -> None:
        """Close gracefully, with a close_notify."""
        if self._closing:
            return
        self._closing = True
        if self._in_handshake:
            self._tcp.abort()
            return
        if not self._wrote_eof:
            self._send_close_notify()
        self._tcp.close(peer_has_ended=self._peer_ended)

    def reset(self, *, waits: bool = False) -> None:
        """Reset the TCP connection. Many clients would take a missing close_notify alone for a clean end."""
        if not self._closing:
            self._closing = True
            self._tcp.reset(waits=waits or self._wrote_eof)

    def abort(self) -> None:
        self._closing = True
        self._tcp.abort()

    def is_closing(self) -> bool:
        return self._closing or self._tcp.is_closing()

    def can_write_eof(self) -> bool:
        return True

    def keep_alive(self) -> None:
        """Let the kernel detect a peer that has vanished."""
        self._tcp.keep_alive()

    def limit_unsent(self, size: int) -> None:
        """Let the kernel buffer only about ``size`` bytes beyond those in flight."""
        self._tcp.limit_unsent(size)

    def pause_reading(self) -> None:
        if not self._closing:
            self._tcp.pause_reading()

    def resume_reading(self) -> None:
        self._tcp.resume_reading()

    def is_reading(self) -> bool:
        return self._tcp.is_reading()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._tcp.set_write_buffer_limits(high, low)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._tcp.get_write_buffer_limits()

    def get_write_buffer_size(self) -> int:
        return self._tcp.get_write_buffer_size()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return ``ssl_object``; other names are looked up on the TCP transport."""
        return self._object if name == "ssl_object" else self._tcp.get_extra_info(name, default)

    def set_protocol(self, protocol: TransportProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> TransportProtocol:
        return self._protocol
