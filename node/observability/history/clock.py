"""The time by which records expire: a `SteadyClock` that the manifest remembers. Pure.

Files expire a day at a time, so it accepts jumps of up to a day.
"""

from node.host.steady_clock import SAVED_STEP_S, SteadyClock
from node.observability.history.archive import DAY_S, Manifest


class ExpiryClock:
    """One process's view."""

    def __init__(self) -> None:
        self._steady: SteadyClock | None = None

    def now(self, manifest: Manifest, wall_s: float, monotonic_s: float) -> float:
        """Return the time for `Archive.expire`, and remember it in the manifest."""
        if self._steady is None:
            self._steady = SteadyClock(DAY_S, manifest.clock_s or manifest.time_s or wall_s, monotonic_s)
        believed_s = self._steady.read(wall_s, monotonic_s)
        if abs(believed_s - manifest.clock_s) >= SAVED_STEP_S:
            manifest.clock_s = believed_s
        return min(wall_s, believed_s)
