"""The mux sessions to one endpoint: which of them gets a call, and when another is needed.

On a healthy LAN, all calls share one session. On a path with distance, loss or congestion they are *spread*: each
goes to the least busy session, and one that has to share a session causes another to be opened for later calls, as
far as :mod:`proxy.clusters.session_policy` allows.
"""

import asyncio
from collections.abc import Callable, Iterable
from time import monotonic

from proxy.channels.peer_channel import NonMuxChannel
from proxy.clusters.gateway_dialer import Via
from proxy.clusters.segment_size import SegmentSize
from proxy.clusters.session_policy import SessionPolicy
from proxy.errors import ConnectFailed
from proxy.mux import frames
from proxy.mux.congestion import parse_tcp_info
from proxy.mux.path import DISTANT_S, PathMonitor
from proxy.mux.session import INITIAL_PINGS, MuxSession
from raftstate.model.proxy.plan import CONNECT_TIMEOUT_S

RENEWED = "the certificate was renewed"


class SessionGroup:
    """Connections to one endpoint. ``open_extra`` is called when another session would help later calls."""

    def __init__(self, policy: SessionPolicy, open_extra: Callable[[], None]) -> None:
        self.policy = policy
        self.sessions: dict[MuxSession, PathMonitor] = {}
        """Sessions that accept new streams, the newest last."""
        self.outdated: set[MuxSession] = set()
        """Those that were made with an earlier certificate of ours. They get the calls until a newer one responds."""
        self.dialing: asyncio.Task[MuxSession | NonMuxChannel | ConnectFailed] | None = None
        """The dial that calls are waiting for."""
        self.is_busy = False
        """Whether the last direct dial has timed out, although the peer's kernel had accepted the connection."""
        self.has_queued_dial = False
        """Whether the next dial after that is still waiting for the peer."""
        self.no_mux_until = 0.0
        self.segment_size = SegmentSize()
        self.connect_timeout_s = CONNECT_TIMEOUT_S
        self.via: Via | None = None
        """The mesh gateways through which it is dialed."""
        self._open_extra = open_extra
        self._picked: set[MuxSession] = set()
        """The sessions that were given a call since the last :meth:`retire_unused`."""
        self._changed: asyncio.Future[None] | None = None

    def add(self, session: MuxSession, *, has_small_segments: bool = False) -> None:
        """Start using a new session."""
        self.sessions[session] = PathMonitor(monotonic())
        self._picked.add(session)
        if has_small_segments:
            self.segment_size.small_sessions.add(session)
        session.on_pong = self._on_pong
        self.review(session)

    def _on_pong(self, session: MuxSession) -> None:
        # In TLS 1.3, only a response shows that the peer has accepted our certificate.
        if self.outdated and session in self.sessions and session not in self.outdated:
            self.retire(list(self.outdated), RENEWED)
        self.segment_size.record_pong(session)
        needless = self.segment_size.needless_sessions()
        if needless and any(item.takes_calls() for item in self.sessions if item not in needless):
            self.retire(needless, "small segments are not needed")
        self.wake_calls()

    def remove(self, session: MuxSession) -> None:
        """Stop using a session. Idempotent."""
        self.sessions.pop(session, None)
        self.outdated.discard(session)
        self._picked.discard(session)
        self.segment_size.forget(session)
        self.wake_calls()

    def retire(self, sessions: list[MuxSession], reason: str) -> None:
        """Open no more streams on these sessions. Each closes when its last stream ends."""
        for session in sessions:
            if session in self.sessions:
                self.remove(session)
                session.close(frames.NORMAL, reason)

    def needs_replacement(self) -> bool:
        """Whether all sessions are outdated. If none of them responds, the reconnector dials instead."""
        return len(self.outdated) == len(self.sessions) > len(self.unresponsive())

    def retire_unused(self) -> None:
        """Close the sessions that have had no call since the last time, but keep at least one."""
        unused = [session for session in self.sessions if session not in self._picked and not session.core.calls]
        self.retire(unused[: len(self.sessions) - 1], "idle")
        self._picked.clear()

    # Choosing a session

    def pick(self) -> MuxSession | None:
        """Return the session for a new call; None if there is none that responds and has room."""
        is_spread = bool(self.policy.spread_reason)
        candidates: Iterable[MuxSession] = self._by_load() if is_spread else reversed(self.sessions)
        if self.outdated:
            candidates = sorted(candidates, key=lambda session: session not in self.outdated)
        for session in candidates:
            if session.takes_calls():
                self._picked.add(session)
                if is_spread and session.core.calls:
                    self._open_extra()
                return session
            if session.core.can_open:
                self.probe_all()
        return None

    def _by_load(self) -> list[MuxSession]:
        """Return the least busy session first. Ties go to the oldest, which keeps its congestion window open."""
        now = monotonic()

        def load(session: MuxSession) -> tuple[bool, int]:
            calls = session.core.calls
            return calls > 0 and now < self.sessions[session].bulk_until, calls

        return sorted(self.sessions, key=load)

    def try_spread(self) -> bool:
        """Return whether another session may be opened to spread calls. If so, ``policy.host.finish`` must follow."""
        now = monotonic()
        has_bulk = all(item.core.calls and now < monitor.bulk_until for item, monitor in self.sessions.items())
        is_silent = any(item.is_stalled for item in self.sessions)
        return self.policy.try_spread(len(self.sessions), has_bulk=has_bulk, is_silent=is_silent)

    def unresponsive(self) -> list[MuxSession]:
        """Return the sessions that currently do not respond."""
        return [session for session in self.sessions if not session.is_responsive()]

    def overdue_session(self) -> MuxSession | None:
        """Return a session that would take calls, except that a ping is overdue."""
        usable = (item for item in self.unresponsive() if item.core.can_open and not item.closed)
        return next((item for item in usable if not item.is_stuck()), None)

    def silent_peer_sessions(self) -> list[MuxSession]:
        """Return the silent sessions, unless the kernel blames the path: then a handshake needs no ration."""
        silent = self.unresponsive()
        return [] if any(parse_tcp_info(session.tcp_info()).has_timed_out for session in silent) else silent

    def next_change(self) -> asyncio.Future[None]:
        """Return a shared future that completes when calls that found no session should look again."""
        if self._changed is None:
            self._changed = asyncio.get_running_loop().create_future()
        return self._changed

    def wake_calls(self) -> None:
        """Complete :meth:`next_change`."""
        if self._changed is not None:
            self._changed.set_result(None)
            self._changed = None

    # The state of the path

    @property
    def round_trip_s(self) -> float:
        """The shortest round-trip time of a ping; infinite if none has returned."""
        return min((session.round_trip_s for session in self.sessions), default=float("inf"))

    def probe_all(self) -> None:
        """Test all sessions before calls do: whatever has stopped one may have stopped all."""
        for session in self.sessions:
            session.probe()

    def review(self, session: MuxSession) -> None:
        """Sample a session's path. Called about twice a second while the session has traffic."""
        monitor = self.sessions.get(session)
        if monitor is None:
            return
        now = monotonic()
        core = session.core
        sample = parse_tcp_info(session.tcp_info())
        queue_delay_s = session.queue_delay_s
        if self.via is None:  # a busy peer delays pings too, but not the acknowledgements of its kernel
            queue_delay_s = min(queue_delay_s, sample.round_trip_s - sample.round_trip_min_s)
        self.policy.record_path(
            is_distant=self._is_distant(sample.round_trip_min_s),
            is_lossy=monitor.record_losses(sample, is_stalled=session.is_stalled),
            is_congested=monitor.record_transfer(core.bulk_bytes, core.calls_started, queue_delay_s, now),
        )
        is_spread = bool(self.policy.spread_reason)
        if now < monitor.bulk_until:
            session.probe()
            if is_spread and all(item.core.calls for item in self.sessions):
                self._open_extra()  # ahead of the next call
        for item in self.sessions:
            item.core.has_alternatives = is_spread or len(self.sessions) > 1
        if session.takes_calls():
            self.wake_calls()

    def _is_distant(self, tcp_round_trip_s: float) -> bool:
        if tcp_round_trip_s >= DISTANT_S:
            return True
        if self.via is None:
            return False
        # The kernel sees only the path to the first gateway.
        measured = [item.round_trip_s for item in self.sessions if item.core.pongs >= INITIAL_PINGS]
        return min(measured, default=0.0) >= DISTANT_S
