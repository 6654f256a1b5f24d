"""The time by which records expire. Expiry cannot be taken back, so it does not trust a clock that has jumped. Pure.

The manifest remembers a time, which advances with the time that the server has run. The wall clock replaces it if
both agree within a day, or if the server has run for a day while they disagree. In the worst case, a clock that is
wrong for less than a day expires records about a day early, and a server that was off keeps them until it has run for
a day.
"""

from __future__ import annotations

from node.observability.history.archive import DAY_S, Manifest

JUMP_S_MAX = DAY_S
DOUBT_S = DAY_S
SAVED_STEP_S = 600.0
"""The remembered time changes in steps, so that an idle server seldom writes its manifest."""


class ExpiryClock:
    """One process's view."""

    def __init__(self) -> None:
        self._offset_s: float | None = None
        """The believed time, minus the monotonic one."""
        self._agreed_at = 0.0

    def now(self, manifest: Manifest, wall_s: float, monotonic_s: float) -> float:
        """Return the time for `Archive.expire`, and remember it in the manifest."""
        if self._offset_s is None:
            self._offset_s = (manifest.clock_s or manifest.time_s or wall_s) - monotonic_s
            self._agreed_at = monotonic_s
        believed_s = monotonic_s + self._offset_s
        if abs(wall_s - believed_s) <= JUMP_S_MAX or monotonic_s - self._agreed_at >= DOUBT_S:
            believed_s = wall_s
            self._offset_s = wall_s - monotonic_s
            self._agreed_at = monotonic_s
        if abs(believed_s - manifest.clock_s) >= SAVED_STEP_S:
            manifest.clock_s = believed_s
        return min(wall_s, believed_s)
