"""The mux sessions to one endpoint: which of them gets a call, and when another is needed.

On a healthy LAN, all calls share one session. On a path with distance, loss, congestion or stalls they are *spread*:
each goes to the least busy session, and one that has to share a session causes another to be opened for later calls.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic

from proxy.channels.peer_channel import NonMuxChannel
from proxy.clusters.gateway_dialer import Via
from proxy.errors import ConnectFailed
from proxy.mux import frames
from proxy.mux.congestion import parse_tcp_info
from proxy.mux.path import DISTANT_S, PathMonitor
from proxy.mux.session import INITIAL_PINGS, MuxSession
from raftstate.model.proxy.plan import CONNECT_TIMEOUT_S

SESSIONS_MAX = 32
"""Calls are spread over at most this many sessions."""
DISTANT_SESSIONS = 4
"""The limit for small calls on a path that is only distant. More sessions would cost CPU, and gain nothing."""
EXTRA_DIALS_MAX = 8
"""Concurrent background handshakes with one endpoint."""
SPREAD_S = 60.0
"""How long calls are spread after the last sign of loss, congestion or a stall."""


class SessionGroup:
    """Connections to one endpoint. ``open_extra`` starts to open another session in the background."""

    def __init__(self, open_extra: Callable[[], None]) -> None:
        self.sessions: dict[MuxSession, PathMonitor] = {}
        """Sessions that accept new streams, the newest last."""
        self.dialing: asyncio.Task[MuxSession | NonMuxChannel | ConnectFailed] | None = None
        """The dial that calls are waiting for."""
        self.extra_dials = 0
        self.no_extra_until = 0.0
        self.no_mux_until = 0.0
        self.small_segments_until = 0.0
        self.connect_timeout_s = CONNECT_TIMEOUT_S
        self.via: Via | None = None
        """The mesh gateways through which it is dialed."""
        self.spread_reason = ""
        """Why calls are spread: ``distance``, ``loss``, ``congestion`` or ``stall``. Empty if they are not."""
        self._spread_until = 0.0
        self._open_extra = open_extra
        self._picked: set[MuxSession] = set()
        """The sessions that were given a call since the last :meth:`retire_unused`."""
        self._usable: asyncio.Future[None] | None = None

    def add(self, session: MuxSession) -> None:
        """Start using a new session."""
        self.sessions[session] = PathMonitor(monotonic())
        self._picked.add(session)
        self.review(session)

    def remove(self, session: MuxSession) -> None:
        """Stop using a session. Idempotent."""
        self.sessions.pop(session, None)
        self._picked.discard(session)

    def retire(self, sessions: list[MuxSession], reason: str) -> None:
        """Open no more streams on these sessions. Each closes when its last stream ends."""
        for session in sessions:
            if session in self.sessions:
                self.remove(session)
                session.close(frames.NORMAL, reason)

    def retire_unused(self) -> None:
        """Close the sessions that have had no call since the last time, but keep at least one."""
        unused = [session for session in self.sessions if session not in self._picked and not session.core.calls]
        self.retire(unused[: len(self.sessions) - 1], "idle")
        self._picked.clear()

    # Choosing a session

    def pick(self) -> MuxSession | None:
        """Return the session for a new call; None if there is none that responds and has room."""
        candidates = self._by_load() if self.spread_reason else reversed(self.sessions)
        for session in candidates:
            if session.takes_calls():
                self._picked.add(session)
                if self.spread_reason and session.core.calls:
                    self._grow(session)
                return session
            if session.core.can_open:
                self.suspect_stall()
        return None

    def _by_load(self) -> list[MuxSession]:
        """Return the least busy session first. Ties go to the oldest, which keeps its congestion window open."""
        now = monotonic()

        def load(session: MuxSession) -> tuple[bool, int]:
            calls = session.core.calls
            return calls > 0 and now < self.sessions[session].bulk_until, calls

        return sorted(self.sessions, key=load)

    def _grow(self, least_busy: MuxSession) -> None:
        needs_few = self.spread_reason == "distance" and monotonic() >= self.sessions[least_busy].bulk_until
        limit = DISTANT_SESSIONS if needs_few else SESSIONS_MAX
        has_room = len(self.sessions) + self.extra_dials < limit
        if has_room and self.extra_dials < EXTRA_DIALS_MAX and monotonic() >= self.no_extra_until:
            self._open_extra()

    def unresponsive(self) -> list[MuxSession]:
        """Return the sessions that currently do not respond."""
        return [session for session in self.sessions if not session.is_responsive()]

    def next_usable(self) -> asyncio.Future[None]:
        """Return a shared future that completes when a session is found to take calls."""
        if self._usable is None:
            self._usable = asyncio.get_running_loop().create_future()
        return self._usable

    # The state of the path

    def suspect_stall(self) -> None:
        """Spread calls, and test all sessions before calls do: whatever has stopped one may have stopped all."""
        self._spread("stall")
        for session in self.sessions:
            session.probe()

    def review(self, session: MuxSession) -> None:
        """Sample a session's path. Called about twice a second while the session has traffic."""
        monitor = self.sessions.get(session)
        if monitor is None:
            return
        now = monotonic()
        sample = parse_tcp_info(session.tcp_info())
        if now >= self._spread_until:
            self.spread_reason = "distance" if self._is_distant(sample.round_trip_min_s) else ""
        if monitor.record_losses(sample):
            self._spread("loss")
        if monitor.record_transfer(session.core.bulk_bytes, session.core.calls_started, session.queue_delay_s, now):
            self._spread("congestion")
        if now < monitor.bulk_until:
            session.probe()
            if self.spread_reason and not self.extra_dials and all(item.core.calls for item in self.sessions):
                self._grow(self._by_load()[0])  # ahead of the next call
        for item in self.sessions:
            item.core.has_alternatives = bool(self.spread_reason) or len(self.sessions) > 1
        if self._usable is not None and session.takes_calls():
            self._usable.set_result(None)
            self._usable = None

    def _is_distant(self, tcp_round_trip_s: float) -> bool:
        if tcp_round_trip_s >= DISTANT_S:
            return True
        if self.via is None:
            return False
        # The kernel sees only the path to the first gateway.
        measured = [item.round_trip_s for item in self.sessions if item.core.pongs >= INITIAL_PINGS]
        return min(measured, default=0.0) >= DISTANT_S

    def _spread(self, reason: str) -> None:
        self.spread_reason = reason
        self._spread_until = monotonic() + SPREAD_S
