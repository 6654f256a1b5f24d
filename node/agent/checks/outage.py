"""Decides when an app that refuses connections counts as down, and when it is probed next. Pure."""

INTERVAL_S = 5.0
GRACE_S = 4.0
"""An app may refuse connections for this long, as during a restart."""
PAUSE_MIN_S = 0.25
PAUSE_SHARE = 0.1
"""A pause is this share of the outage so far. So calls resume within a fifth of its length, with time to tell the
callers."""


class Outage:
    """The refusals of one app, without any other result between them."""

    def __init__(self) -> None:
        self._since: float | None = None

    def record(self, is_listening: bool | None, started_at: float, ended_at: float) -> bool:
        """Record a probe, whose result may be unknown. Return whether the app is down."""
        if is_listening is not False:
            self._since = None
            return False
        if self._since is None:
            self._since = ended_at
        return started_at - self._since >= GRACE_S

    def pause_s(self, now: float) -> float:
        """Return the time until the next probe."""
        if self._since is None:
            return INTERVAL_S
        return min(max(PAUSE_MIN_S, (now - self._since) * PAUSE_SHARE), INTERVAL_S)
