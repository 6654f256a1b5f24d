"""Streams of an HTTP/2 connection and their flow-control windows (RFC 9113, sections 5.1 and 5.2)."""

from typing import Final

from h2.errors import ErrorCodes

from proxy.http.h2.errors import Http2Error, malformed
from proxy.http.h2.fields import UNKNOWN
from proxy.net.memory_budget import MemoryBudget, next_window

WINDOW_MAX: Final = (1 << 31) - 1
_RESET_HISTORY: Final = 1024
"""At least this many recently reset streams are remembered; no peer has that many streams in flight."""


class Window:
    """A receive window. Credit for consumed bytes is returned to the sender in batches."""

    def __init__(self, size: int) -> None:
        self.size = size
        """Bytes that the peer may send now."""
        self.size_max = size
        self._consumed = 0

    def consume(self, size: int) -> None:
        """Count received bytes. Raises :class:`Http2Error` when they exceed the window."""
        self.size -= size
        if self.size < 0:
            raise Http2Error(ErrorCodes.FLOW_CONTROL_ERROR, "the data exceeds the flow-control window")

    def replenish(self, size: int) -> int:
        """Count consumed bytes; return the window increment to send now, or 0."""
        return self.renew() if self.release(size) else 0

    def release(self, size: int) -> bool:
        """Count consumed bytes; return whether an update is due: half of the window is consumed, or none is left."""
        self._consumed += size
        exhausted = self.size == 0 and self._consumed > min(1024, self.size_max // 4)
        return exhausted or self._consumed >= self.size_max // 2

    def renew(self) -> int:
        """Return the increment that gives all consumed bytes back to the sender."""
        increment = min(self._consumed, self.size_max - self.size)
        self._consumed = 0
        self.size += increment
        return increment

    def grow(self, extra: int) -> int:
        """Enlarge the window; return the increment to send now, or 0."""
        self.size_max += extra
        increment = max(0, min(self._consumed + extra, self.size_max - self.size))
        self._consumed = min(0, self._consumed + extra)
        self.size += increment
        return increment

    def shrink(self, extra: int) -> None:
        """Undo :meth:`grow`. Credit cannot be revoked, so the next ``extra`` bytes are not returned to the sender."""
        self.size_max -= extra
        self._consumed -= extra


class Stream(Window):
    """An open or half-closed stream, with its receive window."""

    def __init__(self, stream_id: int, window: int, send_window: int) -> None:
        super().__init__(window)
        self.id = stream_id
        self.send_window = send_window
        """The send window; may be negative (section 6.9.2)."""
        self.head_received = False
        """Whether the fields of a final response, or of a request, were received."""
        self.end_received = False
        self.head_sent = False
        self.end_sent = False
        self.informational_count = 0
        """Number of informational responses received."""
        self.no_body = False
        """Whether the response has no body because the request is a HEAD."""
        self._length = UNKNOWN
        self.received = 0
        """Bytes of the body so far."""
        self.wanted = window
        """The size of the receive window, unless the memory budget allows less."""
        self.counted = 0
        """The part of ``size_max`` that is counted in the memory budget."""

    def fit_window(self, memory: MemoryBudget) -> None:
        """Resize the receive window before it is renewed."""
        before = self.size_max
        counted = self.counted
        wanted = self.wanted  # `WindowGrowth` keeps it within the connection's budget
        allowance = memory.allowance(counted)
        self.size_max, self.counted = next_window(before, counted, self._consumed, wanted, wanted, allowance)
        memory.grant(self.counted - counted)
        self._consumed += self.size_max - before

    def expect(self, length: int, *, end: bool) -> None:
        """Set the declared length of the body. Raises :class:`~proxy.http.h2.errors.StreamError`.

        ``end`` is set if the message has no body.
        """
        self._length = length
        if end and length > 0:
            raise malformed(f"Content-Length is {length}, and there is no body")

    def count(self, size: int, *, end: bool) -> None:
        """Count received body bytes. Raises :class:`StreamError` if they do not match the declared length."""
        self.received += size
        if self._length != UNKNOWN and (self.received > self._length or (end and self.received < self._length)):
            raise malformed(f"the body's length differs from the Content-Length of {self._length}")


class Resets:
    """Recently reset streams, and which end reset them."""

    def __init__(self) -> None:
        self._recent: dict[int, bool] = {}
        self._older: dict[int, bool] = {}

    def add(self, stream_id: int, *, by_us: bool) -> None:
        """Remember a stream that was reset."""
        if len(self._recent) >= _RESET_HISTORY:
            self._older = self._recent
            self._recent = {}
        self._recent[stream_id] = by_us

    def has(self, stream_id: int) -> bool:
        """Whether a stream was reset by either end."""
        return stream_id in self._recent or stream_id in self._older

    def by_us(self, stream_id: int) -> bool:
        """Whether we reset a stream: frames that still arrive on it were in flight, or the peer ignores the reset."""
        if stream_id in self._recent:
            return self._recent[stream_id]
        return self._older.get(stream_id, False)
