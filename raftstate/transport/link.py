"""One link of the peer transport, as asyncio protocols: a sender with priority lanes, and a frame receiver."""

import asyncio
import logging
import socket
import sys
from collections import deque
from collections.abc import Callable
from typing import Any, cast, override

from raftstate.errors import RaftError
from raftstate.model.values.address import partition_address
from raftstate.raft.messages import AppendEntries, InstallSnapshot

log = logging.getLogger(__name__)

FRAME_BYTES_MAX = 16 << 20
LANES = 3
WRITE_BYTES = 64 << 10
"""The size of the TLS write buffer. An urgent frame waits for at most this much, plus the frame being written."""
UNACKED_MS_MAX = 3000
"""A link is broken if the peer acknowledges nothing for this long. Raft's heartbeats keep data in flight."""

HELLO = b"lictor-raft/1 ready\n"
"""Sent once by the accepting side. In TLS 1.3 the client's handshake ends before its certificate is verified, so only
this confirms that the link was accepted.
"""

LaneOf = Callable[[bytes], int]
_LENGTH_BYTES = 4
_TCP_NOTSENT_LOWAT = 25
"""Linux's value, which the bundled Python does not define."""


class PeerRefused(RaftError):
    """The server at a peer's address is not that peer, or rejected the link; check addresses and certificates."""


def _tag(message: type) -> int:
    return cast(int, cast(Any, message).__struct_config__.tag)


_BULK = {_tag(AppendEntries): 1, _tag(InstallSnapshot): 2}


def lane_of_message(frame: bytes) -> int:
    """0: heartbeats, votes and replies; 1: entries; 2: snapshot chunks. A lower lane goes first.

    A message is a MessagePack array with a one-byte header, so its tag (the first element) is the frame's second
    byte.
    """
    return _BULK.get(frame[1], 0) if len(frame) > 1 else 0


def with_length(frame: bytes) -> bytes:
    """Return a frame as it is sent."""
    return len(frame).to_bytes(_LENGTH_BYTES, "big") + frame


def server_address(text: str) -> tuple[str, int]:
    """Split host:port; IPv6 in brackets. Raises RaftError."""
    host, port = partition_address(text, has_port=True)
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise RaftError(f"server address {text!r} is not host:port: correct it in the cluster's configuration")
    return host, int(port)


class Sender(asyncio.Protocol):
    """A send-only link with bounded lanes, which batches frames into one write.

    `ready` resolves once the peer has accepted the link; `closed` resolves with the error, or None.
    """

    def __init__(self, lane_of: LaneOf, queue_bytes_max: int, queue_frames_max: int) -> None:
        self._loop = loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[None] = loop.create_future()
        self.closed: asyncio.Future[Exception | None] = loop.create_future()
        self.protocol = ""
        """The negotiated ALPN protocol."""
        self.address: tuple[Any, ...] = ()
        """The peer's socket address."""
        self._greeting = b""
        self._lane_of = lane_of
        self._bytes_max, self._frames_max = queue_bytes_max, queue_frames_max
        self._lanes: tuple[deque[bytes], ...] = tuple(deque() for _ in range(LANES))
        self._bytes = self._frames = 0
        self._transport: asyncio.Transport | None = None
        self._paused = self._flushing = False

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=WRITE_BYTES)
        self.address = transport.get_extra_info("peername")
        _set_socket_options(self._transport)

    @property
    def raw_socket(self) -> Any:
        """Its socket; None once it is closed."""
        return self._transport.get_extra_info("socket") if self._transport is not None else None

    def send(self, frame: bytes) -> bool:
        """Queue a frame; False if the queue is full or the link is gone."""
        if (
            self._transport is None
            or self._transport.is_closing()
            or self._frames >= self._frames_max
            or self._bytes + len(frame) > self._bytes_max
        ):
            return False
        if not self._flushing and not self._paused and not self._frames:
            # The first frame of a loop iteration is sent immediately; later ones are batched.
            self._flushing = True
            self._loop.call_soon(self._flush)
            self._transport.write(with_length(frame))
            return True
        self._lanes[self._lane_of(frame)].append(frame)
        self._bytes += len(frame)
        self._frames += 1
        if not self._flushing and not self._paused:
            self._flushing = True
            self._loop.call_soon(self._flush)
        return True

    def close(self) -> None:
        """Write out what is queued, then close."""
        if self._transport is not None and not self._transport.is_closing():
            while self._frames:
                self._transport.write(b"".join(self._batch()))
            self._transport.close()

    def abort(self) -> None:
        """Close immediately."""
        if self._transport is not None:
            self._transport.abort()

    @override
    def pause_writing(self) -> None:
        self._paused = True

    @override
    def resume_writing(self) -> None:
        self._paused = False
        if not self._flushing:
            self._flush()

    @override
    def data_received(self, data: bytes) -> None:
        self._greeting += data
        if self._greeting == HELLO:
            if not self.ready.done():
                self.ready.set_result(None)
        elif not HELLO.startswith(self._greeting):
            if self.ready.done():
                log.warning("raft: a peer sent data on a send-only link; closed it")
            self.abort()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        for lane in self._lanes:
            lane.clear()
        self._bytes = self._frames = 0
        if not self.ready.done():
            self.ready.set_exception(PeerRefused(f"it closed the link ({exc or 'without a reason'})"))
            self.ready.exception()  # marks the exception as retrieved, since nobody may be waiting
        if not self.closed.done():
            self.closed.set_result(exc)

    def _flush(self) -> None:
        self._flushing = False
        while self._transport is not None and self._frames and not self._paused:
            self._transport.write(b"".join(self._batch()))

    def _batch(self) -> list[bytes]:
        parts: list[bytes] = []
        size = 0
        for lane in self._lanes:
            while lane and size < WRITE_BYTES:
                frame = lane.popleft()
                parts += (len(frame).to_bytes(_LENGTH_BYTES, "big"), frame)
                size += len(frame)
                self._frames -= 1
        self._bytes -= size
        return parts


class Receiver(asyncio.Protocol):
    """A link that only receives."""

    def __init__(
        self,
        peer: str,
        frame_bytes_max: int,
        *,
        on_frame: Callable[[str, bytes], None],
        on_part: Callable[[Receiver], None],
        on_read: Callable[[], None],
        on_open: Callable[[Receiver], None],
        on_closed: Callable[[Receiver], None],
        protocol: str = "",
    ) -> None:
        """``on_part`` is called when a read ends within a frame. ``protocol`` is the negotiated ALPN protocol."""
        self._on_part = on_part
        self.peer, self.protocol = peer, protocol
        self._frame_bytes_max = frame_bytes_max
        self._on_frame, self._on_read, self._on_open, self._on_closed = on_frame, on_read, on_open, on_closed
        self._buffer = bytearray()
        self._transport: asyncio.Transport | None = None

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        _set_socket_options(self._transport)
        self._transport.write(HELLO)
        self._on_open(self)

    @override
    def data_received(self, data: bytes) -> None:
        buffer = self._buffer
        body = len(data) - _LENGTH_BYTES
        if not buffer and 0 <= body <= self._frame_bytes_max and int.from_bytes(data[:_LENGTH_BYTES], "big") == body:
            # Fast path: the data is exactly one frame.
            if self._transport is not None and self._deliver(data[_LENGTH_BYTES:]):
                self._on_read()
            return
        buffer += data
        start = 0
        while self._transport is not None and len(buffer) - start >= _LENGTH_BYTES:
            length = int.from_bytes(buffer[start : start + _LENGTH_BYTES], "big")
            if length > self._frame_bytes_max:
                self._reject(f"it announced a message of {length} bytes")
                return
            end = start + _LENGTH_BYTES + length
            if len(buffer) < end:
                break
            frame = bytes(buffer[start + _LENGTH_BYTES : end])
            start = end
            if not self._deliver(frame):
                return
        del buffer[:start]
        if buffer:
            self._on_part(self)
        if start:
            self._on_read()

    def _deliver(self, frame: bytes) -> bool:
        """Deliver a frame. If it is invalid, close the link and return False."""
        try:
            self._on_frame(self.peer, frame)
        except RaftError as error:
            self._reject(str(error))
            return False
        return True

    @override
    def eof_received(self) -> bool:
        return False

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._buffer.clear()
        self._on_closed(self)

    def abort(self) -> None:
        """Close immediately."""
        if self._transport is not None:
            transport, self._transport = self._transport, None
            transport.abort()

    def _reject(self, reason: str) -> None:
        log.warning("raft: closed the link from server %s: %s", self.peer, reason)
        self.abort()


def _set_socket_options(transport: asyncio.Transport) -> None:
    """Send small messages without delay, and detect a vanished peer by its unacknowledged data."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if sys.platform == "linux":
        # A heartbeat cannot overtake data in the kernel's send buffer, so keep that small.
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, 2 * WRITE_BYTES)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKED_MS_MAX)
