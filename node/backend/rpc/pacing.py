"""Flow control for links and client agents' connections, so that large transfers do not delay small calls. Sans I/O.

Only a window of body bytes may be unacknowledged. Frames that are large, or for which the window has no room, are
queued and sent as `Part` frames. Size classes take turns, as do the calls within a class. The smallest requests and
responses are neither counted nor queued, so they wait behind at most one window of data in the network.
"""

import asyncio
from collections import deque
from collections.abc import Iterator

from node.backend.rpc.frames import (
    BadFrame,
    Credit,
    End,
    Failure,
    Frame,
    Item,
    Part,
    Request,
    Response,
    decode_frame,
    serialize_frame,
)

PART_BYTES = 32 * 1024
UNQUEUED_BYTES_MAX = 1024
WINDOW_BYTES_MIN = 128 * 1024
WINDOW_BYTES_MAX = 1024 * 1024
QUEUE_DELAY_S = 0.4
"""The window is the amount that the link delivers in this time. It grows on a link with a shorter round trip."""
CALL_WINDOW_BYTES = 2 * 1024 * 1024
"""Allows 50 MB/s with a round-trip time of 40 ms."""
TRANSFER_S_MAX = 300.0
"""How long a call's request and response may take to cross a slow link."""


def is_exempt(frame: Frame) -> bool:
    """Whether a frame bypasses flow control at both ends. No other frame of its call can be queued before it."""
    return (type(frame) is Request or type(frame) is Response) and len(frame.body) <= UNQUEUED_BYTES_MAX


def _body_size(frame: Frame) -> int:
    return len(frame.body) if isinstance(frame, (Request, Response, Item, Part)) else 0


class PartSender:
    """The window, and the frames that wait for it."""

    def __init__(self) -> None:
        self._queues: dict[int, deque[memoryview]] = {}
        """By call: what is left of each frame."""
        self._turns: dict[int, deque[int]] = {}
        """By size class, in the order of their turns: the calls, in the order of theirs."""
        self.queued_bytes = 0
        self._window = WINDOW_BYTES_MIN
        self._in_flight = 0
        self._period_started_at = 0.0
        self._period_bytes = 0

    def __contains__(self, call_id: int) -> bool:
        """Whether a call has unsent frames."""
        return call_id in self._queues

    @property
    def is_busy(self) -> bool:
        """Whether so much is in flight that, on a slow link, a new frame takes seconds to arrive."""
        return self._in_flight >= 2 * PART_BYTES

    def offer(self, frame: Frame) -> bool:
        """Queue a frame, or return False if it must be sent now, as it is. The frames of a call stay in order."""
        if not isinstance(frame, (Request, Response, Item, Failure, End)):
            return False
        size = _body_size(frame)
        if frame.call not in self._queues:
            has_room = size <= PART_BYTES and self._in_flight < self._window
            if has_room or isinstance(frame, (Failure, End)):
                self._in_flight += size
                return False
            self._queues[frame.call] = deque()
            self._turns.setdefault(size.bit_length(), deque()).append(frame.call)
        data = serialize_frame(frame)
        self._queues[frame.call].append(memoryview(data))
        self.queued_bytes += len(data)
        return True

    def discard(self, call_id: int) -> None:
        """Drop the unsent frames of a cancelled call."""
        self.queued_bytes -= sum(map(len, self._queues.pop(call_id, ())))

    def parts(self) -> Iterator[Part]:
        """Yield the parts that fit in the window."""
        while self._turns and self._in_flight < self._window:
            size_class = next(iter(self._turns))
            calls = self._turns.pop(size_class)
            part = self._next_part(calls.popleft())
            if part is not None and part.call in self._queues:
                calls.append(part.call)
            if calls:
                self._turns[size_class] = calls
            if part is not None:
                yield part

    def _next_part(self, call_id: int) -> Part | None:
        if (queue := self._queues.get(call_id)) is None:
            return None  # it was cancelled
        data = queue.popleft()
        body = bytes(data[:PART_BYTES])
        rest = data[PART_BYTES:]
        if rest:
            queue.appendleft(rest)
        if not queue:
            del self._queues[call_id]
        self.queued_bytes -= len(body)
        self._in_flight += len(body)
        return Part(call_id, body, last=not rest)

    def acknowledge(self, size: int, now: float) -> None:
        """Record that the peer has received more bytes. Raises BadFrame."""
        if size > self._in_flight:
            raise BadFrame(f"{size} bytes were acknowledged, but only {self._in_flight} are in flight")
        self._in_flight -= size
        self._period_bytes += size
        if (elapsed_s := now - self._period_started_at) >= QUEUE_DELAY_S:
            delivered = int(self._period_bytes * QUEUE_DELAY_S / elapsed_s)
            self._window = min(max(delivered, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)
            self._period_started_at = now
            self._period_bytes = 0


class PartReceiver:
    """Acknowledges and reassembles frames. ``bytes_max`` limits each frame."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._incomplete: dict[int, bytearray] = {}
        self._unacknowledged = 0

    def __len__(self) -> int:
        """The number of incomplete frames."""
        return len(self._incomplete)

    def credit_for(self, frame: Frame) -> Credit | None:
        """Count a frame as it arrived, even one that is ignored. Return an acknowledgement if one is due."""
        self._unacknowledged += _body_size(frame)
        if self._unacknowledged < PART_BYTES:
            return None
        size = self._unacknowledged
        self._unacknowledged = 0
        return Credit(0, size)

    def add(self, part: Part) -> Frame | None:
        """Return the frame that this part completes, if any. Raises BadFrame."""
        data = self._incomplete.setdefault(part.call, bytearray())
        if len(data) + len(part.body) > self._bytes_max:
            raise BadFrame(f"frame exceeds {self._bytes_max} bytes: split the request")
        data += part.body
        return decode_frame(self._incomplete.pop(part.call)) if part.last else None

    def discard(self, call_id: int) -> None:
        """Drop the incomplete frame of a cancelled call."""
        self._incomplete.pop(call_id, None)


class CallWindow:
    """The unconsumed bytes of one stream or upload, so that a slow reader slows only its own sender.

    The caller sets `Request.windowed`, and the server confirms with an empty `Credit`. The reader then acknowledges
    each item that it consumes. It sends no `Credit` without that confirmation.
    """

    def __init__(self, *, is_enforced: bool) -> None:
        self._is_enforced = is_enforced
        self._unacknowledged = 0
        self._changed = asyncio.Event()

    async def reserve(self, size: int) -> None:
        """Wait until the window has room, then count an item, which may be larger than the window."""
        while self._is_enforced and self._unacknowledged >= CALL_WINDOW_BYTES:
            self._changed.clear()
            await self._changed.wait()
        self._unacknowledged += size

    def acknowledge(self, size: int) -> None:
        """Handle a `Credit`, which also shows that the peer supports flow control."""
        self._is_enforced = True
        self._unacknowledged -= size
        self._changed.set()

    def release(self) -> None:
        """Stop blocking the sender, because the call has ended."""
        self._is_enforced = False
        self._changed.set()
