"""Flow control for one direction of a multiplexed (mux) stream. Pure.

The receiver grants credit and the sender spends it. Both begin with the smallest window of the memory budget, so
data can follow OPEN at once. The receiver renews the credit that its app has consumed, and moves the window toward a
multiple of what the stream carries in a round trip, within the budgets of its session and its process
(:func:`proxy.net.memory_budget.next_window`). So a slow app holds no more than its window, and little data can queue
at a mesh gateway in front of a slow link.

Windows stay small for nearby peers. On loopback, 512 KiB instead of 2 MiB cut the latency of short calls during a
bulk transfer from 7.9 to 1.9 ms, and cost the transfer 8 % more CPU per byte.

Waiting for more than the first window would cost a distant peer a round trip. So if memory is plentiful, both sides
grant a distant peer more, counted credit when the stream opens.

These attempts to speed up a bulk transfer were measured and rejected:

- Reads below 256 KiB, batched record writes, a dedicated connection per bulk stream: No gain.
- Decrypting into a reused buffer: No gain, and the consumer may keep a reference.
- Taking each record from OpenSSL at once, and sending all with ``writev``: At most 5%, which is within the noise.
- A 2 MiB window for nearby peers: 4% less CPU, but short calls in the same session wait four times as long.
- TLS directly on the socket: Two reads and a write per record slow small requests.
"""

from collections.abc import Callable
from typing import Final

from proxy.errors import MuxError
from proxy.net.memory_budget import MIN_WINDOW_BYTES, MemoryBudget, next_window

BASE_WINDOW_BYTES: Final = 256 * 1024
"""The smallest window while credit is plentiful."""
MAX_WINDOW_BYTES: Final = 16 * 1024 * 1024
WINDOW_ROUND_TRIPS: Final = 3
"""A window lasts this long. Credit is renewed when half of it is used, so two would only just keep up the rate."""
ROUND_TRIP_MIN_S: Final = 0.01
"""Windows are sized for at least this round-trip time, which allows for busy event loops."""
NEAR_WINDOW_BYTES: Final = 512 * 1024
"""Largest window while the round-trip time is short or unknown."""
WINDOW_BYTES_PER_S: Final = 512 * 1024 * 1024
"""Target throughput of one stream. Windows are sized for it, up to :data:`MAX_WINDOW_BYTES`."""
MAX_CREDIT_BYTES: Final = 1 << 31
"""Granting more than this in total is a protocol error."""


class SendCredit:
    """The bytes that we may still send on a stream."""

    __slots__ = ("left",)

    def __init__(self, initial: int) -> None:
        self.left = initial

    def grant(self, credit: int) -> None:
        """Add granted credit. Raises :class:`MuxError` when the sum is too large."""
        self.left += credit
        if self.left > MAX_CREDIT_BYTES:
            raise MuxError("more send credit granted than a window may hold")


def window_for(round_trip_s: float) -> int:
    """Return the largest window for a session with this round-trip time."""
    return max(NEAR_WINDOW_BYTES, int(min(MAX_WINDOW_BYTES, round_trip_s * WINDOW_BYTES_PER_S)))


class GrowthBudget:
    """The bytes by which the windows of one session may still grow beyond :data:`BASE_WINDOW_BYTES`."""

    __slots__ = ("clock", "left", "round_trip_s", "window_max")

    def __init__(self, size: int) -> None:
        self.left = size
        self.window_max = MAX_WINDOW_BYTES
        """Largest size of one window."""
        self.round_trip_s = 0.0
        self.clock: Callable[[], float] = float
        """Returns monotonic seconds. By default time stands still, so that no rate limits a window."""


class ReceiveWindow:
    """The bytes that the peer may still send on a stream, and when to grant more."""

    __slots__ = (
        "_budget", "_buffered", "_counted", "_granted_at", "_memory", "left", "reading", "size", "unacknowledged",
    )  # fmt: skip

    def __init__(self, budget: GrowthBudget, memory: MemoryBudget, initial: int) -> None:
        self.size = initial
        self.left = initial
        self.reading = True
        """False while the app is applying backpressure; no credit is granted then."""
        self.unacknowledged = 0
        """Bytes received whose credit has not been returned yet."""
        self._buffered = 0
        """Bytes buffered while the app is applying backpressure."""
        self._counted = 0
        """The part of ``size`` that is counted in the memory budget."""
        self._granted_at = 0.0
        self._budget = budget
        self._memory = memory

    def widen(self) -> int:
        """Enlarge a small window without waiting for it to be used; return the credit to grant now."""
        floor = self._floor()
        return self._resize(floor) if self.reading and self.size < floor else 0

    def received(self, count: int) -> int:
        """Count received data; return the credit to grant now (often 0). Raises :class:`MuxError` on overrun."""
        self.left -= count
        if self.left < 0:
            raise MuxError(f"peer sent {-self.left} bytes beyond the stream's window")
        self.unacknowledged += count
        if not self.reading:
            self._buffered += count
            self._memory.hold(count)
            return 0
        return self._grant() if self.unacknowledged * 2 >= self.size else 0

    def resume(self) -> int:
        """Handle the end of backpressure from the app; return the credit to grant now."""
        self.reading = True
        self._release_buffered()
        return self._grant(grow=False) if self.unacknowledged * 2 >= self.size else 0

    def pause(self) -> None:
        """Handle backpressure from the app."""
        self.reading = False

    def close(self) -> None:
        """Return the window's credit and its buffered bytes to the budgets."""
        if self._buffered:
            self._release_buffered()
        if self._counted:
            self._memory.grant(-self._counted)
            self._counted = 0
        if self.size > BASE_WINDOW_BYTES:
            self._budget.left += self.size - BASE_WINDOW_BYTES
            self.size = BASE_WINDOW_BYTES

    def _release_buffered(self) -> None:
        self._memory.hold(-self._buffered)
        self._buffered = 0

    def _grant(self, *, grow: bool = True) -> int:
        """Renew the consumed credit. The window at most doubles, and a falling rate withholds at most half."""
        size = self.size
        largest = 2 * size if grow else size
        smallest = max(self._floor(), size - self.unacknowledged // 2)
        return self._resize(max(smallest, min(self._size_for_rate(), largest)))

    def _floor(self) -> int:
        return BASE_WINDOW_BYTES if self._memory.is_plentiful else MIN_WINDOW_BYTES

    def _resize(self, wanted: int) -> int:
        """Move the window toward a size, and charge both budgets for it. Return the credit to grant now."""
        before = self.size
        counted = self._counted
        session_max = max(before, BASE_WINDOW_BYTES) + self._budget.left
        allowance = self._memory.allowance(counted)
        self.size, self._counted = next_window(before, counted, self.unacknowledged, wanted, session_max, allowance)
        self._memory.grant(self._counted - counted)
        self._budget.left = session_max - max(self.size, BASE_WINDOW_BYTES)
        credit = self.unacknowledged + self.size - before
        self.unacknowledged = 0
        self.left += credit
        return credit

    def _size_for_rate(self) -> int:
        """Return the window for the rate at which data has arrived since the last grant."""
        budget = self._budget
        now = budget.clock()
        elapsed_s = now - self._granted_at if self._granted_at else 0.0
        self._granted_at = now
        if elapsed_s <= 0.0:
            return budget.window_max
        round_trip_s = max(budget.round_trip_s, ROUND_TRIP_MIN_S)
        return min(int(self.unacknowledged * WINDOW_ROUND_TRIPS * round_trip_s / elapsed_s), budget.window_max)
