"""Detects within seconds that a mux session has stalled: it has sent data, and even a PING gets no response.

A stall is only a suspicion, because the peer may be paused, or the PING may be queued behind a large transfer. The
watchdog therefore reports it and ends nothing. Only the session's keepalive closes a session.

Suppose that ``api`` sends no response for several seconds. Either the application is slow, or the path to it is
dead. To find out which, the sidecar of ``web`` pings the sidecar of ``api``. If the ping gets no response either,
new calls go to other instances. Calls in flight are left open, so they survive a short pause.
"""

import asyncio
import time
from collections.abc import Callable

from proxy.mux.congestion import HostRoundTrip, parse_tcp_info
from proxy.mux.session import MuxSession

CHECK_INTERVAL_S = 0.5
"""How often a session is checked while it awaits a response. One silent interval triggers a PING."""
PING_TIMEOUT_S = 1.0
"""The minimum wait for any data after that PING. It allows TCP two retransmissions."""
PING_TIMEOUT_ROUND_TRIPS = 4

CallLater = Callable[[float, Callable[[], None]], asyncio.TimerHandle]


class StallWatchdog:
    """Watches one session, and runs no timer while that session is idle.

    ``on_change`` is called with True when the session stalls, and with False when both directions work again. Time is
    counted in checks, so a pause of this process is not mistaken for the peer's silence.
    """

    def __init__(
        self,
        session: MuxSession,
        handshake_s: float,
        on_change: Callable[[bool], None],
        call_later: CallLater,
        host: HostRoundTrip | None = None,
    ) -> None:
        """``handshake_s``: how long the connection took to establish, which bounds its round-trip time.

        ``host``: shared by all sessions to the same host.
        """
        self._host = host or HostRoundTrip()
        self.round_trip_s = 0.0
        """The round-trip time, including queueing, when the session was last silent."""
        self.silent_since = 0.0
        """The start of the last interval in which the peer responded, in monotonic seconds."""
        self._scheduled_at = 0.0
        self._delivered = 0
        self._session, self._handshake_s = session, handshake_s
        self._on_change, self._call_later = on_change, call_later
        self._timer: asyncio.TimerHandle | None = None
        self._reads = 0
        """The session's read count at the last check."""
        self._since_ping_s: float | None = None
        self._ping_number = 0
        """The session's ping count after this watchdog's last PING."""
        self.on_check: Callable[[], None] = lambda: None
        """Called after each check."""
        session.on_next_send = self._schedule

    def stop(self) -> None:
        """Stop watching."""
        self._session.on_next_send = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _schedule(self) -> None:
        self._reads, self._scheduled_at = self._session.reads, time.monotonic()
        self._timer = self._call_later(CHECK_INTERVAL_S, self._check)

    def _sample_tcp(self) -> bool:
        """Update the round-trip time. Return whether the peer is still acknowledging a backlog of data.

        Acknowledgements alone prove nothing, because the kernel of a frozen peer sends them too.
        """
        sample = parse_tcp_info(self._session.tcp_info())
        self._host.record(sample)
        unloaded_s = min(self._session.round_trip_s, self._handshake_s)
        self.round_trip_s = max(unloaded_s, sample.round_trip_s, self._host.seconds)
        before, self._delivered = self._delivered, sample.delivered
        return sample.is_backlogged and sample.delivered != before

    def _reaches_peer(self) -> bool:
        """Whether the peer has responded to the PING, or is acknowledging the backlog that delays it.

        Other data does not show this: the peer's keepalives still arrive if only the packets to it are dropped.
        """
        return self._session.core.pongs >= self._ping_number or self._sample_tcp()

    def _check(self) -> None:
        session = self._session
        was_stalled = session.is_stalled
        if session.reads != self._reads and (not was_stalled or self._reaches_peer()):
            self._since_ping_s, session.is_stalled = None, False
            self.silent_since = self._scheduled_at
        elif self._since_ping_s is None:
            self._since_ping_s = 0.0
            self._sample_tcp()
            session.core.ping()
            self._ping_number = session.core.pings
        else:
            is_congested = self._sample_tcp()
            self._since_ping_s = 0.0 if is_congested else self._since_ping_s + CHECK_INTERVAL_S
            timeout_s = max(PING_TIMEOUT_S, PING_TIMEOUT_ROUND_TRIPS * self.round_trip_s)
            session.is_stalled = was_stalled or self._since_ping_s >= timeout_s
        if session.is_stalled or session.awaits_response or session.core.blocked:
            self._schedule()
        else:
            self._timer, session.on_next_send = None, self._schedule
        if session.is_stalled != was_stalled:
            self._on_change(session.is_stalled)
        self.on_check()
