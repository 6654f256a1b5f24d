"""The limit on what a process buffers for slow readers, and each sidecar's part of it. Pure.

Data that a peer has credit for cannot be refused, so memory is limited beforehand, in three steps:

windows  Credit is counted when it is granted. All windows together get half of the limit. As that runs out, they
         shrink toward :data:`MIN_WINDOW_BYTES`, which every stream keeps, so that one that is read always progresses.
reads    What was read from a socket may have to wait for credit. Once half of the limit is held, reads are small.
streams  Once three quarters are held, the sidecar that holds the most gets no new streams.

So a process holds at most the limit, and one smallest window and one small read for each stream. The exception is
*implied* credit: the initial window of an HTTP/2 stream. Idle streams would use up the limit with it, so it is not
counted in advance, and a stream that fills it beyond the limit is dropped.

An eighth of the limit is divided equally among the sidecars. None of this restricts a sidecar within its reserve.

Suppose that the sidecar of ``api`` has granted 1 MiB on each of 1,000 streams, and ``api`` stops reading. The
sidecar's buffers are still empty, but it has promised to accept 1,000 MiB. If it counted only its buffers, it would
notice too late that its memory is running out, and would have to reset calls.
"""

from typing import Final

BUFFER_BYTES: Final = 512 * 1024 * 1024
"""The limit of one process."""
MIN_WINDOW_BYTES: Final = 16 * 1024
"""The part of a stream's window that is not counted. Like its sockets' buffers, connection limits bound it."""
SCARCE_WINDOWS: Final = 256
"""Once half of the credit is granted, a window gets this fraction of the rest, which leaves room for others."""
BUFFERS_FULL: Final = "sidecar's buffers are nearly full"
"""Why a new stream is refused."""


def next_window(
    size: int, counted: int, consumed: int, wanted: int, session_max: int, allowance: int
) -> tuple[int, int]:
    """Return a stream's next window, and the part of it that the memory budget counts. All values are bytes.

    The window has ``size`` now, of which ``counted`` is counted. It becomes ``wanted``, unless one of two budgets
    allows less. The stream's session allows a window of ``session_max``. The process allows ``allowance`` in addition
    to :data:`MIN_WINDOW_BYTES`. Credit cannot be revoked, so the window shrinks at most by ``consumed``, the credit
    that is due to be renewed.

    For example, a window has 512 KiB, of which 496 are counted and 256 are consumed. The stream wants 1,024 KiB:

    session_max  allowance    window  counted
    4,096        4,096        1,024   1,008    both budgets have room
    768          4,096        768     752      the session's other streams have grown already
    4,096        368          384     368      memory is scarce
    4,096        0            256     240      memory is low, but the peer still has 256 KiB of credit
    """
    allowed = min(min(wanted, session_max) - MIN_WINDOW_BYTES, allowance)
    new_size = max(MIN_WINDOW_BYTES + allowed, size - consumed)
    # Implied credit was never counted. It stays that way while the budget has no room for it.
    countable = max(allowed, counted)
    return new_size, max(min(new_size - MIN_WINDOW_BYTES, countable), 0)


class ProcessMemory:
    """The totals of one process. In both, a sidecar counts with at least its reserve."""

    def __init__(self, limit: int = BUFFER_BYTES) -> None:
        self.limit = limit
        self.reserve = limit // 8
        """For each sidecar."""
        self.used = self.reserve
        self.granted = self.reserve
        self.members: list[MemoryBudget] = []
        """The sidecars of a shared proxy. Empty for a single one, which avoids a reference cycle."""

    def share(self, members: list[MemoryBudget]) -> None:
        """Divide the limit among exactly these sidecars, with what they already hold."""
        for former in self.members:
            if former not in members:
                former.join(ProcessMemory(self.limit))
        self.members = members
        self.reserve = self.limit // 8 // max(len(members), 1)
        self.used = self.reserve * len(members)
        self.granted = self.used
        for member in members:
            member.join(self)


class MemoryBudget:
    """One sidecar's account. It has a process to itself until :meth:`ProcessMemory.share` is called with it."""

    def __init__(self, limit: int = BUFFER_BYTES) -> None:
        self.process = ProcessMemory(limit)
        self.used = 0
        """Bytes that are held now."""
        self.granted = 0
        """Credit that is counted, whether or not its data has arrived."""
        self.overruns = 0
        """The number of streams and requests dropped because of the limit."""
        self._head_bytes = 0
        """The part of ``used`` that incomplete HTTP/1.1 heads take."""

    def join(self, process: ProcessMemory) -> None:
        """Count against a process whose totals so far include only this sidecar's reserve."""
        self.process = process
        process.used += max(self.used - process.reserve, 0)
        process.granted += max(self.granted - process.reserve, 0)

    # Bytes that are held

    def hold(self, change: int) -> None:
        """Count bytes that are now buffered, or released if ``change`` is negative."""
        before = self.used
        self.used = before + change
        process = self.process
        reserve = process.reserve
        if before > reserve or self.used > reserve:
            process.used += max(self.used, reserve) - max(before, reserve)

    def _is_above(self, quarters: int) -> bool:
        process = self.process
        return self.used > process.reserve and process.used * 4 > process.limit * quarters

    @property
    def is_scarce(self) -> bool:
        """Whether to take data in small pieces from sources that need no credit."""
        return self._is_above(2)

    @property
    def is_low(self) -> bool:
        """Whether new streams are refused."""
        if not self._is_above(3):
            return False
        return self.is_exceeded or self.used >= max([member.used for member in self.process.members], default=0)

    @property
    def refuses_calls(self) -> bool:
        """Whether the app's new calls are refused. Clients that only start requests must not lock out the others."""
        return self.is_low and self.used > 2 * self._head_bytes

    @property
    def is_exceeded(self) -> bool:
        """Whether the process is over its limit, and this sidecar over its reserve."""
        return self._is_above(4)

    def recount(self, before: int, now: int) -> bool:
        """Change an incomplete head's size from ``before`` to ``now``; return False if its owner must be dropped.

        That is the case if growth exceeds the limit, or if an empty buffer grows while memory is low. ``overruns`` is
        then incremented, and the bytes stay in ``used`` until the owner releases them.
        """
        was_low = self.is_low
        self.hold(now - before)
        self._head_bytes += now - before
        if now > before and (self.is_exceeded or (was_low and not before)):
            self.overruns += 1
            return False
        return True

    # Credit

    @property
    def is_plentiful(self) -> bool:
        """Whether streams may have credit that they have not shown a need for."""
        return self._spare_credit() * 16 > self.process.limit

    def _spare_credit(self) -> int:
        """Return how much more can be granted without rationing."""
        process = self.process
        return max(process.reserve - self.granted, 0) + max(process.limit // 4 - process.granted, 0)

    def allowance(self, counted: int) -> int:
        """Return the most that a window may have counted, if it has ``counted`` now. See :func:`next_window`."""
        if self.is_low:
            return 0
        process = self.process
        if spare := self._spare_credit():
            return counted + spare
        return max(process.limit // 2 - process.granted + counted, 0) // SCARCE_WINDOWS

    def grant(self, change: int) -> None:
        """Count credit that is now granted, or released if ``change`` is negative."""
        before = self.granted
        self.granted = before + change
        process = self.process
        process.granted += max(self.granted, process.reserve) - max(before, process.reserve)
