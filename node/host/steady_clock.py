"""The time by which things expire. Expiry cannot be taken back, so it does not trust a clock that has jumped. Pure.

A process remembers a time across restarts, and advances it with its monotonic clock. The wall clock replaces that
time if both nearly agree, or if they have disagreed for a day of running. So a wrong clock must last for a day to
expire anything early, and a host that was off expires things late until it has run for a day.
"""

DOUBT_S = 24 * 3600.0
SAVED_STEP_S = 600.0
"""The remembered time is saved in steps, so that an idle process seldom writes it."""


class SteadyClock:
    """One process's view. It accepts a jump of up to ``jump_s_max`` at once."""

    def __init__(self, jump_s_max: float, remembered_s: float, monotonic_s: float) -> None:
        self._jump_s_max = jump_s_max
        self._offset_s = remembered_s - monotonic_s
        self._agreed_at = monotonic_s

    def read(self, wall_s: float, monotonic_s: float) -> float:
        """Return the time to remember. Something has expired only if the wall clock agrees."""
        is_near = abs(wall_s - monotonic_s - self._offset_s) <= self._jump_s_max
        if is_near or monotonic_s - self._agreed_at >= DOUBT_S:
            self._offset_s = wall_s - monotonic_s
            self._agreed_at = monotonic_s
            return wall_s
        return monotonic_s + self._offset_s
