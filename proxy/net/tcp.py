# mypy: disable-error-code="explicit-override"
"""TCP transports on a :class:`~proxy.net.poller.Poller`, with the interface of asyncio's.

They are cheaper than the event loop's. A connection is registered with epoll only once, and each read or write
takes one system call. Socket options are skipped if they are inherited from the listening socket (``TCP_NODELAY``),
or if a single-request connection does not need them.
"""

import asyncio
import errno
import fcntl
import os
import select
import socket
import struct
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import islice
from time import monotonic
from typing import Any, Final

from proxy.net.closing import STALL_S
from proxy.net.happy_eyeballs import KEEPALIVE as KEEPALIVE
from proxy.net.happy_eyeballs import dial_first
from proxy.net.poller import PEER_CHECKS, READ, READ_WRITE, Handler, Poller
from proxy.net.protocol import NO_PROTOCOL, TransportProtocol
from raftstate.lookups import Address as Address

READ_FIRST_BYTES: Final = 16 * 1024
READ_MAX_BYTES: Final = 256 * 1024
"""Largest read. The size grows fourfold whenever a read fills its buffer, up to this."""
READ_SMALL_BYTES: Final = 479
"""The read size for connections that carry little data at a time.

CPython's small-object allocator serves it directly, while a larger buffer would be allocated from the heap and shrunk
on every read.
"""
SMALL_READS: Final = 16
"""After this many small reads in a row, the read size drops to :data:`READ_SMALL_BYTES`."""
HIGH_BYTES: Final = 64 * 1024
"""The default high-water mark of the write buffer."""
_WRITEV_PIECES: Final = 16
_TCP_NOTSENT_LOWAT: Final = 25
"""The Python of the packages lacks this constant."""
LINGER_RESET: Final = struct.pack("ii", 1, 0)
"""Value of SO_LINGER that makes closing a connection reset it."""
_READ_AGAIN_EVENTS: Final = select.EPOLLRDHUP | select.EPOLLHUP | select.EPOLLERR | select.EPOLLPRI
"""Events after which even a short read may leave more to read: EOF, or the data after an urgent byte."""

_IN: Final = select.EPOLLIN
_OUT: Final = select.EPOLLOUT
_IN_OUT: Final = select.EPOLLIN | select.EPOLLOUT
_WRITABLE: Final = select.EPOLLOUT | select.EPOLLERR | select.EPOLLHUP
_read: Final = os.read
_write: Final = os.write

_CONNECTING: Final = 0
_OPEN: Final = 1
_BROKEN: Final = 2
"""A write has failed. Data that the peer sent earlier is still in the socket buffer, and is read."""
_CLOSING: Final = 3
"""What was written is still being sent, and what arrives is discarded."""
_CLOSED: Final = 4

RESET_FLUSH_TIMEOUT_S: Final = 0.5
"""How long a reset waits for the peer to receive the data written before it."""
_RESET_CHECK_S: Final = 0.01
_SIOCOUTQ: Final = 0x5411
"""Linux's ioctl for the number of bytes that a socket's peer has not acknowledged yet, sent or not."""
_SIOCOUTQNSD: Final = 0x894B
"""Linux's ioctl for the number of bytes that a socket has not sent yet."""

PEER_CHECK_MS: Final = PEER_CHECKS * 1000
"""Time between two checks for data that stays unacknowledged, which end a connection after the peer timeout.

``TCP_USER_TIMEOUT`` would also close the connection of a live peer that merely does not read for that long.
"""
_ESTABLISHED: Final = b"\x01"
"""The first byte of ``struct tcp_info`` until either side closes."""
_INFO_BYTES: Final = 228
_UNACKNOWLEDGED_AT: Final = 24
"""Offset of ``tcpi_unacked`` in Linux's ``struct tcp_info``: segments that were sent and not acknowledged."""
_LAST_ACK_AT: Final = 56
"""Offset of ``tcpi_last_ack_recv``: milliseconds since the last acknowledgement."""
_uint32_at: Final = struct.Struct("=I").unpack_from

SocketSource = Callable[[int], socket.SocketType]
"""Returns a new non-blocking TCP socket of an address family, from another network namespace."""


class TcpTransport(Handler):
    """A TCP connection. It calls its protocol as asyncio does.

    ``connection_lost`` is never called from within another callback.

    ``_state`` only moves forward, and can skip any state before the last:

    - `_CONNECTING`, only if it dials: writes are tried or queued, and nothing is read.
    - `_OPEN`: the protocol has had ``connection_made``. Only in this state and the one before are writes accepted.
    - `_BROKEN`: a write has failed, and the queue is dropped. The protocol still gets what the peer had sent.
    - `_CLOSING`: the queue is still sent, and what arrives is discarded. With ``_reset_deadline``, a reset follows.
    - `_CLOSED`: the queue is dropped. The poller then closes the socket, and reports the end to the protocol.

    Reading has four flags. ``_paused`` is the protocol's wish, and ``_unread`` makes it read again when it resumes.
    ``_read_until_empty`` and ``_eof_in``, which means that the peer sends no more, are never cleared.

    Writing has three. ``_write_paused`` is set from the protocol's ``pause_writing`` to its ``resume_writing``.
    ``_eof_out`` means that the FIN is sent once the queue is empty. ``_watches_writes`` means that the poller reports
    when the socket is writable. These two are never cleared.
    """

    __slots__ = (
        "_discarded",
        "_eof_in",
        "_eof_out",
        "_error",
        "_fd",
        "_high",
        "_low",
        "_paused",
        "_poller",
        "_protocol",
        "_queue",
        "_queued",
        "_race",
        "_read_bytes",
        "_read_max",
        "_read_size_boxed",
        "_read_until_empty",
        "_reset_deadline",
        "_sends",
        "_small_reads",
        "_sock",
        "_state",
        "_unacked_checks",
        "_unread",
        "_watches_writes",
        "_write_paused",
        "peername",
    )  # fmt: skip

    def __init__(self, poller: Poller, protocol: TransportProtocol, read_max: int = READ_MAX_BYTES) -> None:
        """``read_max``: largest read in bytes."""
        self._poller = poller
        self._protocol = protocol
        self.peername: tuple[Any, ...] | None = None
        """The peer's address, on accepted connections."""
        self._fd = -1
        self._sock: socket.SocketType | None = None
        self._state = _CONNECTING
        self._race: asyncio.Task[None] | None = None
        """Tries several addresses in parallel."""
        self._error: Exception | None = None
        self._read_max = read_max
        self._read_bytes = READ_FIRST_BYTES
        self._read_size_boxed: Any = self._read_bytes
        """The read size as a boxed integer, which compiled code would otherwise allocate for each read."""
        self._small_reads = 0
        """Small reads in a row, up to SMALL_READS."""
        self._paused = False
        self._unread = False
        """Whether data arrived while paused: no further event will report it."""
        self._read_until_empty = False
        """Whether to keep reading even after a short read, because an edge-triggered event comes only once."""
        self._eof_in = False
        self._eof_out = False
        self._queue: deque[bytes | bytearray | memoryview] | None = None
        self._queued = 0
        self._high, self._low = HIGH_BYTES, HIGH_BYTES // 4
        self._write_paused = False
        self._watches_writes = False
        self._unacked_checks = 0
        """Checks in a row in which sent data was not acknowledged."""
        self._sends = 0
        """Writes so far; on a dialed connection the second one sets TCP_NODELAY."""
        self._discarded = 0
        self._reset_deadline = 0.0
        """The deadline for a pending reset, by ``time.monotonic``; 0.0 if there is none."""

    # Connecting

    def accepted(self, fd: int, peername: tuple[Any, ...]) -> None:
        """Take over an accepted connection. On failure, closes it and raises OSError."""
        self._fd = fd
        self.peername = peername
        self._state = _OPEN
        self._sends = 2  # TCP_NODELAY is inherited from the listening socket
        try:
            os.set_blocking(fd, False)
            self._poller.add(fd, self, READ)
        except OSError:
            self._state = _CLOSED
            os.close(fd)
            raise
        self._protocol.connection_made(self)

    def connect(self, addresses: Sequence[Address], source: SocketSource | None = None) -> None:
        """Connect to the first address that accepts, with sockets from ``source`` if it is given."""
        if self._state != _CONNECTING:
            return
        if len(addresses) != 1:
            self._race = asyncio.get_running_loop().create_task(self._connect_to_first(addresses, source))
            return
        family, address = addresses[0]
        try:
            # Use the C type: Python's socket class would double the cost of creating a socket.
            sock = (
                socket.SocketType(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
                if source is None
                else source(family)
            )
            self._fd, self._sock = sock.fileno(), sock
            code = sock.connect_ex(address)
            if code in (0, errno.EINPROGRESS):
                self._watch_connecting()
            else:
                self.end(OSError(code, os.strerror(code)))
        except OSError as error:
            self.end(error)

    def cannot_connect(self, error: OSError) -> None:
        """Fail: there is no address to connect to."""
        if self._state == _CONNECTING:
            self.end(error)

    async def _connect_to_first(self, addresses: Sequence[Address], source: SocketSource | None) -> None:
        try:
            sock = await dial_first(addresses, source)
            self._race, self._fd, self._sock = None, sock.fileno(), sock
            self._watch_connecting()
        except OSError as error:
            self._race = None
            self.end(error)

    def _watch_connecting(self) -> None:
        """Success is detected by the first write (loopback connects at once) or by a writable event."""
        self._watches_writes = True
        self._poller.add(self._fd, self, READ_WRITE)

    def _connected(self) -> None:
        self._state = _OPEN
        self._protocol.connection_made(self)

    # Handler: called by the poller

    def on_ready(self, events: int) -> None:
        state = self._state
        # On an outgoing connection, every event also has the writable bit set.
        if (
            events | _OUT == _IN_OUT
            and state == _OPEN
            and not (self._queued or self._paused or self._read_until_empty)
        ):
            # By far the most frequent case.
            if self._read_bytes > READ_FIRST_BYTES:
                self._limit_read_size()
            try:
                data = _read(self._fd, self._read_size_boxed)
            except BlockingIOError:
                return
            except OSError as error:
                self.end(error)
                return
            if data:
                size = len(data)
                if size == self._read_bytes:
                    self._grow_read_size()
                elif size >= READ_SMALL_BYTES:
                    self._small_reads = 0
                elif self._small_reads < SMALL_READS:
                    self._small_reads += 1
                    if self._small_reads == SMALL_READS:
                        self._read_size_boxed = self._read_bytes = READ_SMALL_BYTES
                self._protocol.data_received(data)
            else:
                self._handle_eof()
        elif state == _OPEN:
            if self._queued and events & _WRITABLE:
                self._drain()
                if self._state != _OPEN:
                    return
            if events & ~_OUT:
                self._readable(events)
        elif state == _CONNECTING:
            self._finish_connecting(events)
        elif state == _BROKEN:
            self._read_rest()
        elif state == _CLOSING:
            self._continue_closing(events)

    def _finish_connecting(self, events: int) -> None:
        sock = self._sock
        if sock is None:
            return
        if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            self.end(OSError(code, os.strerror(code)))
        elif events & _OUT:
            self._connected()
            if self._state == _OPEN and self._queue is not None:
                self._drain()
            if self._state == _OPEN and events & ~_OUT:
                self._readable(events)

    def on_failure(self, error: Exception) -> None:
        self.end(error)

    def finish(self) -> None:
        self.abort()

    def check_peer(self, silence_ms: int = PEER_CHECK_MS) -> None:
        if self._state != _OPEN and self._state != _CLOSING:
            return
        try:
            info = _tcp_info(self._fd)
        except OSError as error:
            self.end(error)
            return
        if not _uint32_at(info, _UNACKNOWLEDGED_AT)[0] or _uint32_at(info, _LAST_ACK_AT)[0] < silence_ms:
            self._unacked_checks = 0
            return
        self._unacked_checks += 1
        if self._unacked_checks * PEER_CHECKS >= self._poller.peer_timeout_s:
            self._write_failed(TimeoutError(errno.ETIMEDOUT, "the peer stopped acknowledging data"))

    def _readable(self, events: int) -> None:
        if events & _READ_AGAIN_EVENTS:
            self._read_until_empty = True
            if self._eof_in:
                # Further reads would report the end of the data again.
                if events & select.EPOLLERR:
                    self.end(ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)))
                return
        if self._paused:
            self._unread = True
            return
        data = self._receive()
        if not data:
            return
        if len(data) == self._read_bytes:
            self._grow_read_size()
            self._protocol.data_received(data)
            return
        self._protocol.data_received(data)
        if self._read_until_empty:
            if not self.is_reading():
                self._unread = True
            elif data := self._receive():
                self._poller.mark_readable(self)
                self._protocol.data_received(data)

    def _grow_read_size(self) -> None:
        """Raise the read size after a read that filled its buffer."""
        self._small_reads = 0
        if self._read_bytes == READ_SMALL_BYTES:
            self._read_bytes = READ_FIRST_BYTES
        elif self._read_bytes < self._read_max:
            self._read_bytes = min(self._read_bytes * 4, self._read_max)
        self._read_size_boxed = self._read_bytes
        self._poller.mark_readable(self)

    def _limit_read_size(self) -> None:
        """Read little while memory is scarce: whatever is read may have to wait for a slow reader."""
        if self._poller.memory.is_scarce:
            self._read_bytes = READ_FIRST_BYTES
            self._read_size_boxed = READ_FIRST_BYTES

    def _receive(self) -> bytes:
        """Read once, and handle the end of the data and errors."""
        if self._read_bytes > READ_FIRST_BYTES:
            self._limit_read_size()
        try:
            data = _read(self._fd, self._read_size_boxed)
        except BlockingIOError:
            return b""
        except OSError as error:
            self.end(error)
            return b""
        if not data:
            self._handle_eof()
        return data

    def _write_failed(self, error: Exception) -> None:
        """After a failed write, stop writing and close once the received data has been read.

        An app that rejects an upload responds and closes, and only our next write reveals that it has closed.
        """
        if self._state != _OPEN:
            self.end(error)
            return
        self._state = _BROKEN
        self._error = error
        self._queue, self._queued = None, 0
        self._poller.mark_readable(self)

    def _read_rest(self) -> None:
        if self._write_paused:
            # Further writes are discarded. A client may read the response only after sending everything.
            self._write_paused = False
            self._protocol.resume_writing()
        if self._paused:
            self._unread = True
            return
        data, error = b"", self._error
        if not self._eof_in and self._state == _BROKEN:
            try:
                data = _read(self._fd, self._read_size_boxed)
            except OSError:
                pass  # nothing is left to read, and nothing more can be written
        if data:
            self._poller.mark_readable(self)
            self._protocol.data_received(data)
            return
        if isinstance(error, BrokenPipeError) and not self._eof_in:
            # Linux distinguishes a reset that follows the peer's EOF from a reset without an EOF.
            self._eof_in = True
            self._protocol.eof_received()
        if self._state == _BROKEN:
            self.end(error)

    def _handle_eof(self) -> None:
        if not self._eof_in:
            self._eof_in = True
            if not self._protocol.eof_received():
                self.close()

    # As asyncio.Transport: reading

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        self._paused = False
        if self._unread:
            self._unread = False
            self._poller.mark_readable(self)

    def is_paused(self) -> bool:
        return self._paused

    def is_reading(self) -> bool:
        return not self._paused and _OPEN <= self._state <= _BROKEN

    # As asyncio.Transport: writing

    def write(self, data: bytes | bytearray | memoryview) -> None:
        state = self._state
        if state > _OPEN or not data:
            return
        if self._queued or (state == _CONNECTING and self._fd < 0):
            self._enqueue(data)
            return
        if self._sends < 2:
            self._sends += 1
            if self._sends == 2:
                self._set_nodelay()
        try:
            sent = _write(self._fd, data)
        except BlockingIOError:
            self._enqueue(data)
            return
        except OSError as error:
            if state == _CONNECTING:
                self.end(error)
            else:
                self._write_failed(error)
            return
        if state == _CONNECTING:
            self._connected()
        if sent < len(data):
            self._enqueue(memoryview(data)[sent:])

    def _set_nodelay(self) -> None:
        if self._sock is not None:
            try:
                self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            except OSError:
                pass  # the connection is lost; the write reports it

    def _enqueue(self, data: bytes | bytearray | memoryview) -> None:
        if self._state > _OPEN:
            return
        if self._queue is None:
            self._queue = deque()
        self._queue.append(data)
        self._queued += len(data)
        if not self._watches_writes and self._fd >= 0:
            self._watches_writes = True
            try:
                self._poller.change(self._fd, READ_WRITE)
            except OSError as error:
                self.end(error)
                return
        if self._queued > self._high and not self._write_paused:
            self._write_paused = True
            self._protocol.pause_writing()

    def _drain(self) -> None:
        queue = self._queue
        while queue:
            try:
                sent = os.writev(self._fd, list(islice(queue, _WRITEV_PIECES)))
            except BlockingIOError:
                break
            except OSError as error:
                self._write_failed(error)
                return
            self._queued -= sent
            while sent:
                size = len(queue[0])
                if size > sent:
                    queue[0] = memoryview(queue[0])[sent:]
                    break
                sent -= size
                queue.popleft()
        if self._write_paused and self._queued <= self._low:
            self._write_paused = False
            self._protocol.resume_writing()
        if not self._queued and self._eof_out and self._state != _CLOSED:
            self._shut_down()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = HIGH_BYTES if high is None else high
        self._low = self._high // 4 if low is None else low

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low, self._high

    def get_write_buffer_size(self) -> int:
        return self._queued

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if self._eof_out or self._state >= _CLOSING:
            return
        self._eof_out = True
        if not self._queued and self._state == _OPEN:
            self._shut_down()
        elif self._queue is None:
            self._queue = deque()  # makes _finish_connecting send the EOF

    def keep_alive(self) -> None:
        """Let the kernel probe a silent peer, and end the connection when it does not respond."""
        if self._fd < 0:
            return
        try:
            with_socket(self._fd, _enable_keepalive)
        except OSError as error:
            self.end(error)

    def limit_unsent(self, size: int) -> None:
        """Let the kernel buffer only about ``size`` bytes beyond those in flight."""
        if self._fd >= 0:
            try:
                with_socket(self._fd, lambda sock: sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size))
            except OSError:
                pass  # some sandboxes lack the option, and the connection works without it

    def peer_has_closed(self) -> bool:
        """Whether the peer is known to have closed its side, even if its data has not all been read."""
        return self._read_until_empty and self.get_extra_info("tcp_info", _ESTABLISHED)[:1] != _ESTABLISHED

    def _shut_down(self) -> None:
        try:
            with_socket(self._fd, lambda sock: sock.shutdown(socket.SHUT_WR))
        except OSError as error:
            self._write_failed(error)

    # As asyncio.Transport: closing

    def is_closing(self) -> bool:
        return self._state >= _CLOSING

    def close(self, *, peer_has_ended: bool = False) -> None:
        """Close gracefully, as :mod:`proxy.net.closing` describes.

        ``peer_has_ended``: the peer is known to send nothing more, so its EOF is not awaited.
        """
        if self._state >= _CLOSING:
            return
        if peer_has_ended:
            self._eof_in = True
        if self._state != _OPEN or (self._eof_in and not self._queued):
            self.end(None)  # the kernel delivers the rest
            return
        self.write_eof()
        if self._state != _OPEN:
            self.end(None)
            return
        self._start_closing()
        self._poller.closings.watch(self, STALL_S)

    def _start_closing(self) -> None:
        self._state = _CLOSING
        if self._unread:
            self._poller.mark_readable(self)

    def _continue_closing(self, events: int) -> None:
        if self._queued:
            self._drain()
        if self._state == _CLOSING and not self._eof_in:
            self._discard()
        if events & select.EPOLLERR or (self._eof_in and not self._queued and not self._reset_deadline):
            self.end(None)

    def _discard(self) -> None:
        try:
            size = len(_read(self._fd, READ_FIRST_BYTES))
        except BlockingIOError:
            return
        except OSError as error:
            self.end(error)
            return
        if size:
            self._discarded += size
            self._poller.mark_readable(self)
        else:
            self._eof_in = True

    def undelivered_bytes(self) -> int:
        """Return how much of what was written the peer has not acknowledged. The EOF counts as one byte."""
        return self._queued + self._kernel_bytes(_SIOCOUTQ)

    def discarded_bytes(self) -> int:
        """Return how much has arrived while closing."""
        return self._discarded

    def _kernel_bytes(self, request: int) -> int:
        try:
            count: int = _uint32_at(fcntl.ioctl(self._fd, request, bytes(4)))[0]
        except OSError:
            return 0
        return count

    def abort(self) -> None:
        """End the connection now, with a reset if that drops data. Otherwise the kernel delivers the rest."""
        if self._queued or self._reset_deadline:
            self._reset_now()
        else:
            self.end(None)

    def reset(self, *, waits: bool = False) -> None:
        """Reset the connection, so that the other side does not mistake truncated data for complete.

        Pending data is sent first, if the peer receives it within :data:`RESET_FLUSH_TIMEOUT_S`. With ``waits``,
        or after :meth:`write_eof`, the peer has as long as after :meth:`close`.
        """
        if self._state == _OPEN:
            self._start_closing()
            self._reset_deadline = monotonic() + RESET_FLUSH_TIMEOUT_S
            self._reset_when_sent(waits or self._eof_out)
        elif self._state != _CLOSING:
            self._reset_now()

    def _reset_when_sent(self, waits: bool) -> None:
        if self._state != _CLOSING or not (self._queued or self._kernel_bytes(_SIOCOUTQNSD)):
            self._reset_now()
        elif monotonic() < self._reset_deadline:
            asyncio.get_running_loop().call_later(_RESET_CHECK_S, self._reset_when_sent, waits)
        elif waits:
            self._poller.closings.watch(self, STALL_S)
        else:
            self._reset_now()

    def _reset_now(self) -> None:
        if self._state != _CLOSED and self._fd >= 0:
            try:
                with_socket(self._fd, lambda sock: sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET))
            except OSError:
                pass  # already gone
        self.end(None)

    def end(self, error: Exception | None) -> None:
        """End the connection now; the protocol gets ``error``."""
        state = self._state
        if state == _CLOSED:
            return
        if state == _CLOSING:
            self._poller.closings.forget(self)
        self._state = _CLOSED
        self._error = error
        self._queue, self._queued = None, 0
        if self._race is not None:
            self._race.cancel()
            self._race = None
        self._poller.close_later(self._release_unconnected if state == _CONNECTING else self._release)

    def _release(self) -> None:
        self._close_socket()
        # Break the reference cycles between the transport, the protocol and an error's traceback, so that they
        # are freed without the garbage collector.
        protocol, self._protocol = self._protocol, NO_PROTOCOL
        error, self._error = self._error, None
        protocol.connection_lost(error)

    def _release_unconnected(self) -> None:
        self._close_socket()
        protocol, self._protocol = self._protocol, NO_PROTOCOL
        error, self._error = self._error, None
        if isinstance(error, OSError):
            protocol.connect_failed(error)
        else:
            protocol.connection_lost(error)

    def _close_socket(self) -> None:
        fd, self._fd = self._fd, -1
        if fd < 0:
            return
        self._poller.forget(fd)
        if self._sock is not None:
            self._sock.close()
        else:
            os.close(fd)

    # As asyncio.BaseTransport

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the ``peername`` of an accepted connection, or the kernel's current ``tcp_info``."""
        if name == "tcp_info" and self._fd >= 0:
            try:
                return _tcp_info(self._fd)
            except OSError:
                return default
        return self.peername if name == "peername" else default

    def set_protocol(self, protocol: TransportProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> TransportProtocol:
        return self._protocol


def _enable_keepalive(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in KEEPALIVE:
        sock.setsockopt(socket.IPPROTO_TCP, option, value)


def _tcp_info(fd: int) -> bytes:
    """Return the beginning of the kernel's ``struct tcp_info`` of a connection. Raises OSError."""
    sock = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, fd)
    try:
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
    finally:
        sock.detach()


def with_socket(fd: int, action: Any) -> Any:
    """Call ``action`` with a socket object for a descriptor that stays open. Return its result."""
    # Given family and type, the constructor needs no system calls; the calls made here do not depend on the family.
    sock = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, fd)
    try:
        return action(sock)
    finally:
        sock.detach()


@lru_cache(256)
def numeric_address(host: str, port: int) -> Address | None:
    """Return the address for a numeric ``host``, or None for a name."""
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host)
        except OSError:
            continue
        return family, (host, port)
    return None
