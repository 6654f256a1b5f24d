"""The state of a multiplexed (mux) session between two Lictor proxies, without I/O or clock.

:mod:`proxy.mux.session` passes received bytes to :meth:`MuxCore.receive`, sends what :meth:`MuxCore.take_output`
returns, sets ``blocked`` while the transport is full, and calls :meth:`MuxCore.pump` when it has room again.

A stream is a :class:`~proxy.net.channel.Channel`. Its ``peer`` is the local channel that it is joined to, such as
an app's connection. A stream pauses that channel as soon as it cannot send everything, so at most one read is
buffered here. Waiting streams are served round robin, after those that have only a small write.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol

from proxy.errors import MuxError, StreamClosed, StreamRefused, Truncated
from proxy.mux import frames
from proxy.mux.flow import GrowthBudget, ReceiveWindow, SendCredit
from proxy.net.channel import NO_PEER as NO_PEER
from proxy.net.channel import Channel, Data, Discard
from proxy.net.closing import STALL_S, Closings
from proxy.net.memory_budget import BUFFERS_FULL, MIN_WINDOW_BYTES, MemoryBudget
from proxy.net.protocol import ChannelProtocol

MAX_STREAMS: Final = 4096
OUT_HIGH_BYTES: Final = 256 * 1024
"""Streams wait for their turn while this much is queued in ``out``. It is less on a slow path."""
OUT_MAX_BYTES: Final = 4 * 1024 * 1024
"""A peer that makes us queue this much without reading is disconnected."""
TURN_BYTES: Final = 64 * 1024
"""Bytes that a waiting stream may send in its turn while others wait."""
SMALL_BYTES: Final = 4 * 1024
"""A write up to this size is sent ahead of the streams that wait with more. Anything larger counts as bulk data."""
PROOF_BYTES_MAX: Final = 32 * 1024
GROWTH_BYTES: Final = 64 * 1024 * 1024
"""Bytes by which the receive windows of a session may grow in total."""
CLOSE_STALL_S: Final = 10 * STALL_S
"""How long a closing stream waits for credit. A slow app must first read what the other proxy has buffered."""
MAX_STREAM_ID: Final = (1 << 31) - 1
_header: Final = frames.HEADER.pack
_DATA: Final = frames.DATA << 24


def _noop() -> None:
    """Do nothing; the default ``on_pong`` callback."""


def _reset_error(code: int, text: str) -> Exception:
    """Return the error that a RESET frame stands for."""
    reason = f"{frames.CODE_NAMES.get(code, code)}: {text}"
    if code == frames.APP_DOWN:  # the app went down after the stream was accepted, but before any data reached it
        return StreamRefused(code, reason)
    return Truncated(reason) if code == frames.TRUNCATED else StreamClosed(reason)


class StreamOwner(Protocol):
    """Observer of a stream. Each stream ends as either refused or closed, and may be accepted before it is closed."""

    def stream_accepted(self, stream: MuxStream) -> None:
        """Called when the stream is accepted and the app is connected (dialing side only)."""

    def stream_refused(self, stream: MuxStream, code: int, text: str) -> None:
        """Called when the stream is refused; no data has reached the app (dialing side only)."""

    def stream_closed(self, stream: MuxStream) -> None:
        """Called when both directions have ended, the stream was reset, or its session was lost."""


class MuxStream:
    """One stream. ``peer`` gets what is received, ``owner`` observes its state.

    It passes through these phases, and can skip any before the last:

    - Opened: not ``accepted`` yet. The dialing side may already send data and its FIN.
    - Accepted: the app is connected, so the stream can no longer be refused.
    - Closing: ``peer`` is a `Discard`, and ``fin_requested`` is set. What is ``pending`` is still sent.
    - ``closed``: both directions have ended, or the stream was refused, reset or lost. The core has forgotten it,
      nothing is ``pending``, and writes are ignored.

    Each direction ends separately, and no flag is ever cleared. ``fin_in`` means that the other side's FIN has
    arrived. ``fin_requested`` means that the local channel has ended. ``fin_out`` follows it once nothing is
    ``pending``, unless ``_is_truncated`` is set. ``data_sent`` means that some data has left, which may therefore
    have reached the app.
    """

    __slots__ = (
        "_calls", "_core", "_credit", "_header", "_header_size", "_is_truncated", "_window", "accepted", "closed",
        "data_sent", "dialed", "fin_in", "fin_out", "fin_requested", "id", "owner", "peer", "peer_cause",
        "pending", "service",
    )  # fmt: skip

    def __init__(self, core: MuxCore, stream_id: int, service: str, peer: Channel, owner: StreamOwner | None) -> None:
        self._core = core
        self._calls = 1
        core.calls += 1
        core.calls_started += 1
        self._credit = SendCredit(MIN_WINDOW_BYTES)
        self._window = ReceiveWindow(core.growth, core.memory, MIN_WINDOW_BYTES)
        self._header = b""
        """The header of the last DATA frame. ``_header_size`` is that frame's payload size."""
        self._header_size = -1
        self.id = stream_id
        self.service = service
        self.dialed = ""
        """On the accepting side. At a gateway, it is the caller's :attr:`proxy.http.client.Client.dialed`. At a
        sidecar, it is the name of the called port, if the caller takes that for the default one."""
        self.peer_cause = ""
        """The `raftstate.model.proxy.traffic.PeerCause` with which the other side has refused or reset it, if any."""
        self.peer = peer
        self.owner = owner
        self.accepted = False
        self.closed = False
        self.data_sent = False
        self.fin_in = False
        self.fin_requested = False
        self.fin_out = False
        self._is_truncated = False
        """Whether a reset takes the place of the FIN."""
        self.pending: deque[Data] | None = None
        """Data from the local channel that has not been sent yet. While there is any, that channel is paused."""

    # Channel

    def write(self, data: Data) -> None:
        if self.fin_requested or self.closed:
            return
        core, credit = self._core, self._credit
        size = len(data)
        if size > SMALL_BYTES:
            core.bulk_bytes += size
        if self.pending or core.blocked or size > credit.left or core.out_bytes + size // 2 > core.batch_bytes:
            if not self.pending:
                self.peer.pause_reading()
            if self.pending is None:
                self.pending = deque()
            self.pending.append(data)
            core.memory.hold(size)
            if credit.left and len(self.pending) == 1:
                core.enqueue(self, is_small=size <= SMALL_BYTES)
            return
        credit.left -= size
        self.data_sent = True
        # An inlined copy of core.send_data: most data takes this path, often in pieces of equal size.
        if size != self._header_size:
            self._header_size, self._header = size, _header(_DATA | size, self.id)
        out = core.out
        out.append(self._header)
        out.append(data)
        core.out_bytes += size + frames.HEADER_BYTES
        if len(out) == 2:
            core.wake()

    def write_eof(self) -> None:
        if self.fin_requested or self.closed:
            return
        self.fin_requested = True
        if not self.pending:
            self._send_fin()
        elif self.fin_in:
            self.close()

    def abort(self, error: Exception | None = None) -> None:
        if isinstance(error, Truncated) and not self.fin_requested:
            self._is_truncated = True
            self.close()
        else:
            self.reset(frames.CANCELLED, str(error) if error else "connection closed")

    def pause_reading(self) -> None:
        self._window.pause()

    def resume_reading(self) -> None:
        if not self._window.reading:
            credit = self._window.resume()
            if credit and not self.closed and not self.fin_in:
                self._core.send_control(frames.window(self.id, credit))

    # Closing

    def close(self) -> None:
        """Close gracefully, without calling ``peer`` again. See :mod:`proxy.net.closing`."""
        self.write_eof()
        if self.closed or isinstance(self.peer, Discard):
            return
        self.peer = Discard()
        self.resume_reading()
        if self._core.closings is not None:
            self._core.closings.watch(self, CLOSE_STALL_S)

    def undelivered_bytes(self) -> int:
        """Return how much waits for its turn or for credit. The session delivers the rest ahead of any reset."""
        return sum(map(len, self.pending)) if self.pending else 0

    def discarded_bytes(self) -> int:
        """Return how much has arrived while closing."""
        peer = self.peer
        return peer.size if isinstance(peer, Discard) else 0

    # For the pools that reuse a stream for many calls

    @property
    def core(self) -> MuxCore:
        """The core of the stream's session."""
        return self._core

    def set_calls(self, count: int) -> None:
        """Record how many calls the stream is carrying. A new stream counts as one."""
        if not self.closed:
            if count > self._calls:
                self._core.calls_started += 1
            self._core.calls += count - self._calls
            self._calls = count

    @property
    def retiring(self) -> bool:
        """Whether the session accepts no more streams, in which case an idle stream should be closed."""
        return self._core.draining or self._core.going_away

    # Acceptance or refusal, on the accepting side

    def accept(self) -> None:
        """Accept the stream: the app is connected."""
        if not self.closed and not self.accepted:
            self.accepted = True
            self._core.send_control(frames.frame(frames.ACCEPT, self.id))
            if self._core.widens_windows and not self.fin_in:
                self.widen_window()

    def refuse(self, code: int, text: str, cause: str = "") -> None:
        """Refuse the stream. Call this only if none of its data has reached the app."""
        self._drop(frames.REFUSE, code, text, cause)

    def reset(self, code: int, text: str, cause: str = "") -> None:
        """Drop both directions and notify the other side. The peer channel is not called."""
        self._drop(frames.RESET, code, text, cause)

    def _drop(self, kind: int, code: int, text: str, cause: str) -> None:
        core = self._core
        if not self.closed:
            core.send_control(frames.frame_with_code(kind, self.id, code, text, cause))
            core.remove_stream(self)

    # Used by the core

    def widen_window(self) -> None:
        """Grant a new stream more than its initial window now, which saves a distant peer a round trip."""
        if credit := self._window.widen():
            self._core.send_control(frames.window(self.id, credit))

    def send_pending(self, budget: int) -> bool:
        """Send up to ``budget`` pending bytes; return whether there is more to send in another turn."""
        core, credit, pending = self._core, self._credit, self.pending
        while pending and budget and credit.left:
            data = pending[0]
            size = len(data)
            allowed = min(size, credit.left, budget)
            if allowed < size:
                view = memoryview(data)
                pending[0] = view[allowed:]
                data = view[:allowed]
            else:
                pending.popleft()
            credit.left -= allowed
            budget -= allowed
            core.memory.hold(-allowed)
            self.data_sent = True
            core.send_data(self.id, data, allowed)
        if pending:
            return credit.left > 0
        # Resume even after the peer's EOF, because a socket detects a lost connection only by reading.
        self.peer.resume_reading()
        if self.fin_requested and not self.fin_out and not self.pending and not self.closed:
            self._send_fin()
        return False

    def _send_fin(self) -> None:
        if self._is_truncated:
            self.reset(frames.TRUNCATED, "the response is incomplete")
            return
        self.fin_out = True
        self._core.send_control(frames.frame(frames.FIN, self.id))
        if self.fin_in:
            self._core.remove_stream(self)

    def on_data(self, payload: bytes | memoryview) -> None:
        if self.fin_in:
            raise MuxError(f"data after the end of stream {self.id}")
        window = self._window
        size = len(payload)
        if size > SMALL_BYTES:
            self._core.bulk_bytes += size
        if window.reading and size <= window.left and (window.unacknowledged + size) * 2 < window.size:
            # An inlined ReceiveWindow.received for when no credit is due: nearly all data takes this path.
            window.left -= size
            window.unacknowledged += size
            # isinstance lets compiled code call the method directly instead of looking it up by name. That needs
            # the type Any, because ChannelProtocol is not a subtype of Channel.
            peer: Any = self.peer
            if isinstance(peer, ChannelProtocol):
                peer.write(payload)
            else:
                peer.write(payload)
            return
        credit = window.received(size)
        self.peer.write(payload)
        if credit and not self.closed:
            self._core.send_control(frames.window(self.id, credit))

    def on_fin(self) -> None:
        if self.fin_in:
            raise MuxError(f"stream {self.id} ended twice")
        self.fin_in = True
        self.peer.write_eof()
        if self.fin_out and not self.closed:
            self._core.remove_stream(self)
        elif self.fin_requested:
            self.close()

    def on_window(self, credit: int) -> None:
        waiting = self.pending and not self._credit.left
        self._credit.grant(credit)
        if waiting:
            self._core.enqueue(self, is_small=False)

    def peername(self) -> object:
        """Return the address of the session's peer as sockets give it; None when unknown."""
        return self._core.peername()

    def release(self) -> None:
        """Mark the stream closed and release its buffers. Called by the core, once."""
        self.set_calls(0)
        self.closed = True
        if isinstance(self.peer, Discard) and self._core.closings is not None:
            self._core.closings.forget(self)
        self.peer = NO_PEER  # breaks the reference cycle, so that both are freed without the garbage collector
        if self.pending:
            self._core.memory.hold(-sum(map(len, self.pending)))
            self.pending.clear()
        self._window.close()


def set_calls(channel: Channel, count: int) -> None:
    """Record how many calls a pooled connection is carrying, if it is a stream."""
    if isinstance(channel, MuxStream):
        channel.set_calls(count)


class MuxCore:
    """Either side of a session. ``acceptor`` receives the streams that the peer opens; None on the dialing side.

    It passes through these phases:

    - Open: neither ``draining`` nor ``going_away`` is set. Only in this phase does the dialing side open streams.
    - Winding down: we have sent a GOAWAY (``draining``), or received one (``going_away``), or both. Open streams
      continue. While ``draining``, an OPEN is refused, unless ``_accepts_in_flight`` is set and the peer has yet to
      acknowledge the GOAWAY. A lost session also sets ``draining``. Neither flag is ever cleared.
    - `finished`: it is winding down, no stream is left, and all output has been taken.

    The other flags are independent of the phase. ``blocked`` holds back the streams' data, but control frames are
    still queued. ``widens_windows`` and ``has_alternatives`` are hints from the session and its pool.
    """

    def __init__(
        self,
        *,
        acceptor: Callable[[MuxStream], None] | None,
        max_streams: int = MAX_STREAMS,
        memory: MemoryBudget | None = None,
    ) -> None:
        self.memory = memory or MemoryBudget()
        """Shared by all sessions of the sidecar."""
        self.closings: Closings | None = None
        """Limits how long a stream takes to close; set by the session."""
        self.widens_windows = False
        """Whether new streams get more credit at once; set by the session."""
        self.streams: dict[int, MuxStream] = {}
        self.out: list[Data] = []
        self.out_bytes = 0
        self.batch_bytes = OUT_HIGH_BYTES
        """Streams wait for their turn while about this much is queued in ``out``; set by the session."""
        self.calls = 0
        """The calls in flight on all streams."""
        self.calls_started = 0
        self.bulk_bytes = 0
        """Bytes that were sent or received in large pieces."""
        self.has_alternatives = False
        """Whether another session may suit the next call better, so a pool must ask before it reuses a stream."""
        self.peer_proof = b""
        """The peer's latest proof of a renewed certificate, not verified."""
        self._partial_proof = b""
        self.blocked = False
        """Whether the transport is full; set by the session."""
        self.going_away = False
        """Whether the peer accepts no more streams."""
        self.draining = False
        """Whether we accept no more streams."""
        self._accepts_in_flight = False
        """Whether we still accept streams that the peer opened before it saw our GOAWAY."""
        self.growth = GrowthBudget(GROWTH_BYTES)
        self.pings = 0
        """Number of pings sent."""
        self.pongs = 0
        """Number of PONGs received."""
        self._goaway_ping = 0
        """Number of the ping that followed our GOAWAY."""
        self.on_pong: Callable[[], None] = _noop
        self.max_streams = max_streams
        self._acceptor = acceptor
        self._parser = frames.FrameParser()
        self._last_id = -1
        self.waiting: dict[MuxStream, None] = {}
        """Streams with data to send and credit for it, in turn order."""
        self._small: dict[MuxStream, None] = {}
        """Those of them that began to wait with a small write."""

    def is_responsive(self) -> bool:
        """Whether a new call can be expected to reach the peer. The session overrides this."""
        return True

    def wake(self) -> None:
        """Record that there is something to send, or that the session has ended. The session overrides this."""

    # Called by the session

    def receive(self, data: bytes) -> None:
        """Process bytes from the peer. Raises :class:`MuxError`, after which the session must end."""
        streams, parser = self.streams, self._parser
        at, size = 0, len(data)
        at_boundary = parser.between_frames
        # Whole DATA frames are by far the most frequent input: they need neither tuples nor a list.
        while at_boundary and size - at > frames.HEADER_BYTES and data[at] == frames.DATA:
            start = at + frames.HEADER_BYTES
            stop = start + (data[at + 1] << 16 | data[at + 2] << 8 | data[at + 3])
            if stop > size or stop == start:
                break
            stream_id = data[at + 4] << 24 | data[at + 5] << 16 | data[at + 6] << 8 | data[at + 7]
            at = stop
            stream = streams.get(stream_id)
            if stream is not None:
                stream.on_data(frames.piece(data, start, stop))
            else:
                self._check_known(frames.DATA, stream_id)
        if at < size:
            for kind, stream_id, payload in parser.feed(data, at):
                if kind == frames.DATA:
                    stream = streams.get(stream_id)
                    if stream is not None:
                        stream.on_data(payload)
                    else:
                        self._check_known(kind, stream_id)
                else:
                    self._receive_control(kind, stream_id, payload)
        if self.out_bytes > OUT_MAX_BYTES:
            raise MuxError("peer is not reading the replies to its frames")
        if self.waiting and not self.blocked:
            self.wake()

    def take_output(self) -> list[Data]:
        """Return what is to be sent now, in order."""
        out, self.out = self.out, []
        self.out_bytes = 0
        return out

    def pump(self) -> None:
        """Let waiting streams send in turn until enough is queued. Call after a flush while not blocked."""
        self._serve(self._small, SMALL_BYTES)
        # A stream that waits alone sends everything in one frame, which is one write on the other side.
        self._serve(self.waiting, min(TURN_BYTES, self.batch_bytes) if len(self.waiting) > 1 else self.batch_bytes)

    def _serve(self, queue: dict[MuxStream, None], turn_bytes: int) -> None:
        """Give the streams in a queue one batch. Each queue has its own, so that neither can starve the other."""
        limit = min(self.out_bytes, self.batch_bytes // 2) + self.batch_bytes
        while queue and not self.blocked and self.out_bytes < limit:
            stream = next(iter(queue))
            self._dequeue(stream)
            if not stream.closed and stream.send_pending(turn_bytes):
                self.waiting[stream] = None

    def _dequeue(self, stream: MuxStream) -> None:
        if stream in self.waiting:
            del self.waiting[stream]
            self._small.pop(stream, None)

    def open(self, service: str, peer: Channel, owner: StreamOwner, dialed: str = "") -> MuxStream:
        """Open a stream (dialing side). Data may be written immediately; it is lost if the stream is refused."""
        self._last_id += 2
        stream = MuxStream(self, self._last_id, service, peer, owner)
        self.streams[stream.id] = stream
        name = f"{service}\0{dialed}" if dialed else service
        self.send_control(frames.frame(frames.OPEN, stream.id, name.encode()))
        if self.widens_windows:
            stream.widen_window()
        return stream

    @property
    def accepts(self) -> bool:
        """Whether this is the accepting side."""
        return self._acceptor is not None

    @property
    def newest_stream(self) -> int:
        """The id of the newest stream; -1 before the first."""
        return self._last_id

    @property
    def can_open(self) -> bool:
        """Whether the dialing side may open another stream."""
        full = len(self.streams) >= self.max_streams or self._last_id + 2 > MAX_STREAM_ID
        return not (full or self.going_away or self.draining)

    def ping(self) -> None:
        """Send a PING."""
        self.pings += 1
        self.send_control(frames.frame(frames.PING, 0))

    def send_proof(self, proof: bytes) -> None:
        """Send the proof of a renewed certificate, unless it is empty or longer than the peer would accept."""
        if 0 < len(proof) <= PROOF_BYTES_MAX:
            for at in range(0, len(proof), frames.MAX_CONTROL_BYTES):
                self.send_control(frames.frame(frames.RENEWAL, 0, proof[at : at + frames.MAX_CONTROL_BYTES]))
            self.send_control(frames.frame(frames.RENEWAL, 0))

    def go_away(self, code: int, text: str, accept_in_flight: bool = False) -> None:
        """Stop accepting streams; open ones continue. Idempotent.

        ``accept_in_flight``: still accept the streams that the peer opens before it sees the GOAWAY, because the peer
        may have no other instance to use.
        """
        if not self.draining:
            self.draining, self._accepts_in_flight = True, accept_in_flight
            self.send_control(frames.frame_with_code(frames.GOAWAY, 0, code, text))
            self.ping()
            self._goaway_ping = self.pings

    @property
    def goaway_acknowledged(self) -> bool:
        """Whether the peer has acknowledged the PING that followed our GOAWAY.

        Everything that it sent earlier has then arrived, and it opens no more streams on this session.
        """
        return self.draining and self.pongs >= self._goaway_ping

    def abort_streams(self, error: Exception) -> None:
        """Abort the peers of all streams: the session is lost."""
        self.draining = True
        for stream in list(self.streams.values()):
            if not stream.closed:
                peer = stream.peer
                self.remove_stream(stream)
                peer.abort(error)

    def peername(self) -> object:
        """Return the peer's address as sockets give it; None when unknown."""
        return None

    def release(self) -> None:
        """Release the session after it has ended."""
        self.on_pong = _noop
        self._acceptor = None

    # Called by streams

    def send_data(self, stream_id: int, data: Data, size: int) -> None:
        out = self.out
        out.append(frames.header(frames.DATA, stream_id, size))
        out.append(data)
        self.out_bytes += size + frames.HEADER_BYTES
        if len(out) == 2:
            self.wake()

    def send_control(self, encoded: bytes) -> None:
        self.out.append(encoded)
        self.out_bytes += len(encoded)
        if len(self.out) == 1:
            self.wake()

    def enqueue(self, stream: MuxStream, *, is_small: bool) -> None:
        self.waiting[stream] = None
        if is_small:
            self._small[stream] = None
        if len(self.waiting) == 1 and not self.blocked:
            self.wake()

    def remove_stream(self, stream: MuxStream) -> None:
        if self.streams.pop(stream.id, None) is None:
            return
        self._dequeue(stream)
        stream.release()
        owner, stream.owner = stream.owner, None
        if owner is not None:
            owner.stream_closed(stream)
        if not self.streams and (self.draining or self.going_away):
            self.wake()

    @property
    def finished(self) -> bool:
        """Whether the session is complete: no stream is live and none will come."""
        return (self.draining or self.going_away) and not self.streams and not self.out

    # Frames other than DATA

    def _receive_control(self, kind: int, stream_id: int, payload: bytes | memoryview) -> None:
        if kind == frames.OPEN:
            self._on_open(stream_id, payload)
            return
        if stream_id == 0:
            self._on_session_frame(kind, payload)
            return
        stream = self.streams.get(stream_id)
        if stream is None:
            self._check_known(kind, stream_id)
        elif kind == frames.WINDOW:
            stream.on_window(frames.decode_window(payload))
        elif kind == frames.FIN:
            stream.on_fin()
        elif kind == frames.RESET:
            code, reason = frames.decode_code_and_reason(payload)
            text, stream.peer_cause = frames.split_cause(reason)
            peer = stream.peer
            self.remove_stream(stream)
            peer.abort(_reset_error(code, text))
        elif self._acceptor is not None or stream.accepted:
            raise MuxError(f"unexpected admission frame {kind} on stream {stream_id}")
        elif kind == frames.ACCEPT:
            stream.accepted = True
            if stream.owner is not None:
                stream.owner.stream_accepted(stream)
        else:
            code, reason = frames.decode_code_and_reason(payload)
            text, stream.peer_cause = frames.split_cause(reason)
            owner, stream.owner = stream.owner, None
            self.remove_stream(stream)
            if owner is not None:
                owner.stream_refused(stream, code, text)

    def _on_open(self, stream_id: int, payload: bytes | memoryview) -> None:
        if self._acceptor is None:
            raise MuxError("the accepting side opened a stream")
        if stream_id <= self._last_id or stream_id % 2 == 0:
            raise MuxError(f"stream id {stream_id} does not follow {self._last_id}")
        self._last_id = stream_id
        try:
            service = bytes(payload).decode()
        except UnicodeDecodeError as error:
            raise MuxError("service name in OPEN is not UTF-8") from error
        if self.draining and (not self._accepts_in_flight or self.goaway_acknowledged):
            self.send_control(
                frames.frame_with_code(frames.REFUSE, stream_id, frames.DRAINING, "sidecar is draining")
            )
        elif len(self.streams) >= self.max_streams or self.memory.is_low:
            full = len(self.streams) >= self.max_streams
            text = f"session has {self.max_streams} streams already" if full else BUFFERS_FULL
            self.send_control(frames.frame_with_code(frames.REFUSE, stream_id, frames.TOO_MANY, text))
        else:
            stream = MuxStream(self, stream_id, service, NO_PEER, None)
            if "\0" in service:
                stream.service, stream.dialed = service.split("\0", 1)
            self.streams[stream_id] = stream
            self._acceptor(stream)

    def _on_session_frame(self, kind: int, payload: bytes | memoryview) -> None:
        if kind == frames.PING:
            if len(payload) > 8:
                raise MuxError("PING payload is longer than 8 bytes")
            self.send_control(frames.frame(frames.PONG, 0, bytes(payload)))
        elif kind == frames.PONG:
            self.pongs += 1
            self.on_pong()
        elif kind == frames.RENEWAL:
            self._on_renewal(bytes(payload))
        else:
            frames.decode_code_and_reason(payload)
            self.going_away = True
            self.wake()

    def _on_renewal(self, piece: bytes) -> None:
        self._partial_proof += piece
        if len(self._partial_proof) > PROOF_BYTES_MAX:
            raise MuxError(f"proof of a renewed certificate is longer than {PROOF_BYTES_MAX} bytes")
        if not piece:
            self.peer_proof = self._partial_proof
            self._partial_proof = b""

    def _check_known(self, kind: int, stream_id: int) -> None:
        """Reject a frame for a stream that was never opened.

        A frame for a closed stream is ignored, because the peer may have sent it before it saw our reset.
        """
        if stream_id == 0 or stream_id > self._last_id or stream_id % 2 == 0:
            raise MuxError(f"frame {kind} on stream {stream_id}, which was never opened")
