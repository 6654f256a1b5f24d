"""The part of an RPC connection that both ends share: frames, coalesced writes, back-pressure and keep-alive.

The two ends, which give frames their meaning, are `server.py` and `client.py`.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from typing import Any, override

from node.backend.rpc.frames import (
    BadFrame,
    Cancel,
    Credit,
    Frame,
    FrameReader,
    Item,
    Part,
    Ping,
    Pong,
    Response,
    encode_frame,
)
from node.backend.rpc.pacing import PartReceiver, PartSender, is_exempt
from node.errors import Unreachable
from node.security.tls.contexts import Peer
from proxy.logs.limited_log import BurstLog

log = logging.getLogger("lictor.rpc")
_bad_frame_log = BurstLog(log)

BATCH_BYTES_MAX = 64 * 1024
"""More than this is written at once, so that its sender notices a full write buffer."""
WRITE_BUFFER_HIGH = 1024 * 1024
WRITE_BUFFER_MAX = 256 * 1024 * 1024
"""A connection is closed when its peer leaves this much unread."""


def _set_keep_alive(sock: Any) -> None:
    """Let the kernel close the connection when its peer has vanished."""
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (("TCP_KEEPIDLE", 10), ("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 3), ("TCP_USER_TIMEOUT", 15_000)):
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class FrameConnection(asyncio.Protocol):
    """The base class of both ends. Subclasses implement `frame_received` and `connection_ended`."""

    def __init__(
        self, peer: Peer, *, bytes_max: int, blocked: Callable[[str], bool] = lambda node: False, paced: bool = False
    ) -> None:
        """``paced``: whether both ends use flow control (`node.backend.rpc.pacing`)."""
        self.peer = peer
        self.closed = False
        self._blocked = blocked
        self._reader = FrameReader(bytes_max)
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self.last_read_at = 0.0
        """The loop time at which data last arrived."""
        self._out = bytearray()
        self._is_batching = False
        self._writable = asyncio.Event()
        self._writable.set()
        self._has_dropped_data = False
        self._pings: dict[int, asyncio.Future[None]] = {}
        self._ping_id = 0
        self._sender = PartSender() if paced else None
        self._receiver = PartReceiver(bytes_max) if paced else None
        self._sent_waiters: dict[int, asyncio.Event] = {}

    # -- implemented by subclasses ----------------------------------------------------------------------------------

    def frame_received(self, frame: Frame) -> None:
        """Handle one frame. Raising BadFrame closes the connection."""
        raise NotImplementedError

    def connection_ended(self, error: BaseException | None) -> None:
        """Handle the end of the connection; called once."""
        raise NotImplementedError

    def accepts_part(self, call_id: int, incomplete: int) -> bool:
        """Whether to keep a part of this call, beside ``incomplete`` frames. May raise BadFrame."""
        raise NotImplementedError

    def transfer_pending(self, call_id: int) -> None:
        """Handle that a frame of this call is queued or in transfer, in either direction."""

    def transfer_sent(self, call_id: int) -> None:
        """Handle that the last queued frame of this call was sent."""

    # -- asyncio.Protocol ------------------------------------------------------------------------------------------

    @override
    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        transport.set_write_buffer_limits(high=WRITE_BUFFER_HIGH)
        _set_keep_alive(transport.get_extra_info("socket"))

    @override
    def data_received(self, data: bytes) -> None:
        if self.closed or self._dropped():
            return
        self.last_read_at = self._loop.time()
        try:
            for frame in self._reader.feed(data):
                if is_exempt(frame):
                    self.frame_received(frame)
                elif isinstance(frame, Ping):
                    self.send(Pong(frame.call))
                elif isinstance(frame, Pong):
                    self._pong(frame.call)
                elif self._sender is not None and self._receiver is not None:
                    self._paced_frame_received(frame, self._sender, self._receiver)
                else:
                    self.frame_received(frame)
        except BadFrame as error:
            _bad_frame_log.warning(f"rpc: closed the connection of {self.peer.node}: {error}")
            self.abort(error)

    def _paced_frame_received(self, frame: Frame, sender: PartSender, receiver: PartReceiver) -> None:
        if isinstance(frame, Credit) and not frame.call:
            sender.acknowledge(frame.size, self.last_read_at)
            self._send_parts(sender)
        elif isinstance(frame, Part):
            if self.accepts_part(frame.call, len(receiver)):
                self.transfer_pending(frame.call)
                if (whole := receiver.add(frame)) is not None:
                    self.frame_received(whole)
        else:
            if isinstance(frame, Cancel):
                self._discard_parts(frame.call)
            self.frame_received(frame)
        if (credit := receiver.credit_for(frame)) is not None:
            self._loop.call_soon(self.send, credit)  # after the work that the frame has started

    @override
    def pause_writing(self) -> None:
        self._writable.clear()

    @override
    def resume_writing(self) -> None:
        self._writable.set()

    @override
    def connection_lost(self, error: Exception | None) -> None:
        self._end(error)
        self._transport = None  # a reference cycle would hold 30 KiB of TLS state until the next collection

    # -- use -------------------------------------------------------------------------------------------------------

    def send(self, frame: Frame) -> None:
        """Send a frame, or queue it until the window has room."""
        if self._sender is not None and not is_exempt(frame):
            if self._sender.offer(frame):
                self.transfer_pending(frame.call)
                self._send_parts(self._sender)
                if isinstance(frame, (Response, Item)) and frame.call in self._sender:
                    self._send_now(Part(frame.call, b"", last=False))  # the caller must not time out meanwhile
                return
            if isinstance(frame, Cancel):
                self._discard_parts(frame.call)
        self._send_now(frame)

    def is_queued(self, call_id: int) -> bool:
        """Whether any of a call's frames is waiting for the window."""
        return self._sender is not None and call_id in self._sender

    async def sent(self, call_id: int) -> None:
        """Wait until none of a call's frames is waiting for the window."""
        if self.is_queued(call_id) and not self.closed:
            await self._sent_waiters.setdefault(call_id, asyncio.Event()).wait()

    def _send_parts(self, sender: PartSender) -> None:
        for part in sender.parts():
            self._send_now(part)
            if part.call not in sender:
                self.transfer_sent(part.call)
                self._wake_sent_waiter(part.call)
        if sender.queued_bytes > WRITE_BUFFER_MAX:
            self._close_unread()

    def _discard_parts(self, call_id: int) -> None:
        assert self._sender is not None
        assert self._receiver is not None
        self._sender.discard(call_id)
        self._receiver.discard(call_id)
        self._wake_sent_waiter(call_id)

    def _wake_sent_waiter(self, call_id: int) -> None:
        if (waiter := self._sent_waiters.pop(call_id, None)) is not None:
            waiter.set()

    def _send_now(self, frame: Frame) -> None:
        """Write a frame at the end of this loop iteration, with all others, so that the peer wakes up only once.

        A stream's item is written at once if it is the first frame: its source times the work for its subscribers.
        """
        self._out += encode_frame(frame)
        if not self._is_batching:
            self._is_batching = True
            self._loop.call_soon(self._end_batch)
            if type(frame) is Item:
                self._flush()
        if len(self._out) >= BATCH_BYTES_MAX:
            self._flush()

    def _end_batch(self) -> None:
        self._is_batching = False
        self._flush()

    @property
    def is_uploading(self) -> bool:
        """Whether a paced connection has much unacknowledged data, which also delays its pings."""
        return self._sender is not None and self._sender.is_busy

    @property
    def local_address(self) -> str:
        """This end's IP address. Raises Unreachable once the connection is lost."""
        return self._address("sockname")[0]

    @property
    def peer_address(self) -> tuple[str, int]:
        """The peer's IP address and port. Raises Unreachable once the connection is lost."""
        return self._address("peername")

    def _address(self, name: str) -> tuple[str, int]:
        # A TLS transport forgets its addresses before it reports the loss, so `closed` may still be false.
        address = None if self._transport is None else self._transport.get_extra_info(name)
        if address is None:
            raise Unreachable(f"the connection to {self.peer.node} broke")
        return address[0], address[1]

    @property
    def can_write(self) -> bool:
        """Whether the write buffer has room."""
        return self._writable.is_set()

    async def writable(self) -> None:
        """Wait until the write buffer has room. Streams and uploads call it for each item."""
        await self._writable.wait()

    async def ping(self) -> None:
        """Return once the peer has answered a Ping. The caller sets a timeout."""
        self._ping_id += 1
        ping_id = self._ping_id
        future: asyncio.Future[None] = self._loop.create_future()
        self._pings[ping_id] = future
        try:
            self.send(Ping(ping_id))
            await future
        finally:
            self._pings.pop(ping_id, None)

    @property
    def raw_socket(self) -> Any:
        """Its socket; None once it is closed."""
        return self._transport.get_extra_info("socket") if self._transport is not None else None

    def allow_long_pauses(self) -> None:
        """Stop the kernel from closing the connection when the peer does not read. The caller must detect stalls."""
        sock = self.raw_socket
        if sock is not None and hasattr(socket, "TCP_USER_TIMEOUT"):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)

    def pause_reading(self) -> None:
        """Stop reading, so that TCP flow control stops the peer."""
        if self._transport is not None and not self.closed:
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        """Resume reading."""
        if self._transport is not None and not self.closed:
            self._transport.resume_reading()

    def abort(self, error: BaseException | None = None) -> None:
        """Close immediately, discarding the data that the kernel has not accepted."""
        self._flush()
        if self._transport is not None:
            self._transport.abort()
        self._end(error)

    def close(self) -> None:
        """Close after queued data has been sent."""
        self._flush()
        if self._transport is not None and not self._transport.is_closing():
            self._transport.close()
        self._end(None)

    def _dropped(self) -> bool:
        """Return whether a simulated partition drops the data.

        Dropped data leaves a gap in the stream, so the connection is closed when the partition heals, as TCP would do
        after a long one.
        """
        if self._blocked(self.peer.node):
            self._has_dropped_data = True
            return True
        if self._has_dropped_data:
            self.abort(ConnectionResetError("the connection was broken by a simulated partition"))
        return self._has_dropped_data

    def _pong(self, ping_id: int) -> None:
        future = self._pings.get(ping_id)
        if future is not None and not future.done():
            future.set_result(None)

    def _flush(self) -> None:
        data = bytes(self._out)
        self._out.clear()
        if data and not self._dropped():
            self._write(data)

    def _write(self, data: bytes) -> None:
        if self.closed or self._transport is None:
            return
        self._transport.write(data)
        if self._transport.get_write_buffer_size() > WRITE_BUFFER_MAX:
            self._close_unread()

    def _close_unread(self) -> None:
        if not self.closed:
            log.warning("rpc: closed the connection of %s: the peer is not reading", self.peer.node)
            self.abort()

    def _end(self, error: BaseException | None) -> None:
        if self.closed:
            return
        self.closed = True
        self._writable.set()
        for waiter in self._sent_waiters.values():
            waiter.set()
        for future in self._pings.values():
            if not future.done():
                future.set_exception(ConnectionResetError("the connection was closed"))
        self.connection_ended(error)
