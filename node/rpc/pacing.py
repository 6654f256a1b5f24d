"""Flow control for connections between clusters, so that a large transfer does not delay small calls. Sans I/O.

Large frames and all stream items are sent as `Part` frames. Calls take turns, and only a window of bytes may be
unacknowledged. Other frames bypass the window, so they wait behind at most one window of data in the network.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from node.rpc.frames import (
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
WINDOW_BYTES_MIN, WINDOW_BYTES_MAX = 256 * 1024, 8 * 1024 * 1024
QUEUE_DELAY_S = 0.4
"""The window is the amount that the link delivers in this time. It grows on a link with a shorter round trip."""


class PartSender:
    """The frames that wait for the window."""

    def __init__(self) -> None:
        self._queues: dict[int, deque[memoryview]] = {}
        """By call, in the order of their turns: what is left of each frame."""
        self.queued_bytes = 0
        self._window, self._in_flight = WINDOW_BYTES_MIN, 0
        self._period_started_at, self._period_bytes = 0.0, 0

    def __contains__(self, call_id: int) -> bool:
        """Whether a call has unsent frames."""
        return call_id in self._queues

    def offer(self, frame: Frame) -> bool:
        """Queue a frame, or return False if it must be sent as it is. The frames of a call stay in order."""
        if not isinstance(frame, (Request, Response, Item, Failure, End)):
            return False
        is_large = isinstance(frame, (Request, Response)) and len(frame.body) > PART_BYTES
        if not (is_large or isinstance(frame, Item) or frame.call in self._queues):
            return False
        data = serialize_frame(frame)
        self._queues.setdefault(frame.call, deque()).append(memoryview(data))
        self.queued_bytes += len(data)
        return True

    def discard(self, call_id: int) -> None:
        """Drop the unsent frames of a cancelled call."""
        self.queued_bytes -= sum(map(len, self._queues.pop(call_id, ())))

    def parts(self) -> Iterator[Part]:
        """Yield the parts that fit in the window."""
        while self._queues and self._in_flight < self._window:
            call_id = next(iter(self._queues))
            queue = self._queues.pop(call_id)
            data = queue.popleft()
            body, rest = bytes(data[:PART_BYTES]), data[PART_BYTES:]
            if rest:
                queue.appendleft(rest)
            if queue:
                self._queues[call_id] = queue
            self.queued_bytes -= len(body)
            self._in_flight += len(body)
            yield Part(call_id, body, last=not rest)

    def acknowledge(self, size: int, now: float) -> None:
        """Record that the peer has received more bytes. Raises BadFrame."""
        if size > self._in_flight:
            raise BadFrame(f"{size} bytes were acknowledged, but only {self._in_flight} are in flight")
        self._in_flight -= size
        self._period_bytes += size
        if (elapsed_s := now - self._period_started_at) >= QUEUE_DELAY_S:
            delivered = int(self._period_bytes * QUEUE_DELAY_S / elapsed_s)
            self._window = min(max(delivered, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)
            self._period_started_at, self._period_bytes = now, 0


class PartReceiver:
    """Reassembles frames. ``bytes_max`` limits each frame."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._incomplete: dict[int, bytearray] = {}
        self._unacknowledged = 0

    def __len__(self) -> int:
        """The number of incomplete frames."""
        return len(self._incomplete)

    def credit_for(self, part: Part) -> Credit | None:
        """Count a part, even one that is ignored. Return an acknowledgement if one is due."""
        self._unacknowledged += len(part.body)
        if self._unacknowledged < PART_BYTES:
            return None
        size, self._unacknowledged = self._unacknowledged, 0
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
