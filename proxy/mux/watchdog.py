"""Detects within seconds that a mux session has stalled: it has sent data, and even a PING gets no response.

A stall is only a suspicion, because the peer may be paused, or the PING may be queued behind a large transfer. The
watchdog therefore reports it and ends nothing. Only the session's keepalive closes a session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from proxy.mux.session import MuxSession

CHECK_INTERVAL_S = 0.5
"""How often a session is checked while it awaits a response. One silent interval triggers a PING."""
PING_TIMEOUT_S = 1.0
"""The minimum wait for any data after that PING. It allows TCP two retransmissions."""
PING_TIMEOUT_ROUND_TRIPS = 4

CallLater = Callable[[float, Callable[[], None]], asyncio.TimerHandle]


class StallWatchdog:
    """Watches one session, and runs no timer while that session is idle.

    ``on_change`` is called with True when the session stalls, and with False when it receives data again. Time is
    counted in checks, so a pause of this process is not mistaken for the peer's silence.
    """

    def __init__(
        self, session: MuxSession, handshake_s: float, on_change: Callable[[bool], None], call_later: CallLater
    ) -> None:
        """``handshake_s``: how long the connection took to establish, which bounds its round-trip time."""
        self._session, self._handshake_s = session, handshake_s
        self._on_change, self._call_later = on_change, call_later
        self._timer: asyncio.TimerHandle | None = None
        self._reads = 0
        """The session's read count at the last check."""
        self._since_ping_s: float | None = None
        self._is_stalled = False
        session.on_next_send = self._schedule

    def stop(self) -> None:
        """Stop watching."""
        self._session.on_next_send = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self) -> None:
        self._reads = self._session.reads
        self._timer = self._call_later(CHECK_INTERVAL_S, self._check)

    def _check(self) -> None:
        session, was_stalled = self._session, self._is_stalled
        if session.reads != self._reads:
            self._since_ping_s, self._is_stalled = None, False
        elif self._since_ping_s is None:
            self._since_ping_s = 0.0
            session.core.ping()
        else:
            self._since_ping_s += CHECK_INTERVAL_S
            round_trip_s = min(session.round_trip_s, self._handshake_s)
            self._is_stalled = self._since_ping_s >= max(PING_TIMEOUT_S, PING_TIMEOUT_ROUND_TRIPS * round_trip_s)
        if session.awaits_response or session.core.blocked:
            self._schedule()
        else:
            self._timer, session.on_next_send = None, self._schedule
        if self._is_stalled != was_stalled:
            self._on_change(self._is_stalled)
