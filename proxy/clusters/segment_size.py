"""Decides when connections to an endpoint use small TCP segments.

A path that drops large packets silences a session, and would silence its replacement too. But small segments cost CPU
in bulk transfers. So they are used only after silence, and are given up if the silent sessions respond after all.

If a caller uses small TCP segments, a mesh gateway uses them for the next hop too, in case the path drops large
packets. gVisor reports that every caller does. So on gVisor, a mesh gateway always uses segments of 1,220 bytes.
"""

from collections.abc import Iterable
from time import monotonic

from proxy.mux.session import MuxSession

SMALL_SEGMENTS_S = 600.0
"""How long new connections use small segments after an endpoint was silent."""


class SegmentSize:
    """What is known about large packets on the path to one endpoint."""

    def __init__(self) -> None:
        self.small_sessions: set[MuxSession] = set()
        self._small_until: float | None = None
        self._silent: set[MuxSession] = set()
        """The sessions with large segments whose silence has raised the suspicion."""

    @property
    def is_small(self) -> bool:
        """Whether a new connection should use small segments."""
        return self._small_until is not None and monotonic() < self._small_until

    def record_silence(self, sessions: Iterable[MuxSession]) -> None:
        """Suspect the path, because the endpoint does not respond on these sessions."""
        if not self.is_small:
            self._silent = set(sessions) - self.small_sessions
        self._small_until = monotonic() + SMALL_SEGMENTS_S

    def record_pong(self, session: MuxSession) -> None:
        """Record that everything before a ping has arrived, in both directions."""
        if self._silent == {session}:
            self._small_until = None
        self._silent.discard(session)

    def needless_sessions(self) -> list[MuxSession]:
        """Return the sessions with small segments, if the suspicion was wrong."""
        return list(self.small_sessions) if self._small_until is None else []

    def forget(self, session: MuxSession) -> None:
        """Forget a session. If it was still silent, the suspicion stands."""
        self.small_sessions.discard(session)
        if session in self._silent:
            self._silent.clear()
