"""Decides when a proxy may open another session to an endpoint. Pure: the clock is injected.

A handshake costs a peer as much CPU as many calls, and a peer that lacks CPU looks like a bad path. So there are two
rules:

spreading  Calls get more sessions only on evidence about the path, never because the peer is silent. All endpoints of
           a host share one :class:`HandshakeBudget` for that.
replacing  A silent session may be a dead connection, which only a handshake can tell. Unless the kernel reports that
           the path has timed out, handshakes that turn out to be useless are rationed.

Each caller has only one handshake with a busy peer in progress. If that handshake times out, the next gets a longer
timeout, so that it can reach the front of the peer's queue.
"""

from collections.abc import Callable

from proxy.limits.token_bucket import TokenBucket

SESSIONS_MAX = 32
"""Calls are spread over at most this many sessions."""
DISTANT_SESSIONS = 4
"""The limit for small calls on a path that is only distant. More sessions would cost CPU, and gain nothing."""
SPREAD_S = 60.0
"""How long calls are spread after the last sign of loss or congestion."""
SPREAD_BURST = 8
SPREAD_INTERVAL_S = 1.0
"""After ``SPREAD_BURST`` handshakes to spread calls, a host gets one in each such interval."""
BUSY_HANDSHAKE_S = 0.25
BUSY_ROUND_TRIPS = 4
"""A handshake is slow if it takes ``BUSY_HANDSHAKE_S`` longer than this many round trips."""
BACKOFF_S = 15.0
"""The time between optional handshakes with a peer that is busy or silent."""
GATEWAY_BURST = 3
GATEWAY_BACKOFF_S = 5.0
"""The ration through mesh gateways. It is larger, because the next attempt may take another route."""

Clock = Callable[[], float]
"""Returns monotonic seconds."""


class HandshakeBudget:
    """The extra handshakes with one host, which only serve to spread calls. They run one at a time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._tokens = TokenBucket(SPREAD_BURST, 1 / SPREAD_INTERVAL_S)
        self._is_spreading = False
        """Whether an extra handshake is in progress."""
        self._last_took_s = 0.0
        self._was_spreading = False
        """Whether one was in progress when the last recorded handshake ended."""

    def try_start(self) -> bool:
        """Return whether an extra handshake may start now. If so, :meth:`finish` must follow."""
        if self._is_spreading or not self._tokens.take(self._clock()):
            return False
        self._is_spreading = True
        return True

    def record(self, took_s: float, round_trip_s: float) -> None:
        """Record a handshake that has added or replaced a session. Two slow ones in a row empty the budget.

        A single one may only have lost a packet. One of the two must be extra, because an outage of the path delays
        all replacements.
        """
        are_both_slow = min(took_s, self._last_took_s) > BUSY_HANDSHAKE_S + BUSY_ROUND_TRIPS * round_trip_s
        if are_both_slow and (self._is_spreading or self._was_spreading):
            self._back_off()
        self._last_took_s = took_s
        self._was_spreading = self._is_spreading

    def finish(self, *, succeeded: bool) -> None:
        """Record the end of the extra handshake. One that has failed empties the budget."""
        assert self._is_spreading
        self._is_spreading = False
        if not succeeded:
            self._back_off()

    def _back_off(self) -> None:
        self._tokens.empty_until(self._clock() + BACKOFF_S)


class SessionPolicy:
    """The decisions for one endpoint. ``host`` is shared with the other endpoints at its address."""

    def __init__(self, host: HandshakeBudget, clock: Clock) -> None:
        self.host = host
        self.spread_reason = ""
        """Why calls are spread: ``distance``, ``loss`` or ``congestion``. Empty if they are not."""
        self._clock = clock
        self._spread_until = float("-inf")
        self._direct = TokenBucket(1, 1 / BACKOFF_S)
        self._through_gateways = TokenBucket(GATEWAY_BURST, 1 / GATEWAY_BACKOFF_S)

    def record_path(self, *, is_distant: bool, is_lossy: bool, is_congested: bool) -> None:
        """Record what a sample of one session has shown."""
        now = self._clock()
        if is_congested or is_lossy:
            self.spread_reason = "congestion" if is_congested else "loss"
            self._spread_until = now + SPREAD_S
        elif now >= self._spread_until:
            self.spread_reason = "distance" if is_distant else ""

    def try_spread(self, sessions: int, *, has_bulk: bool, is_silent: bool) -> bool:
        """Return whether to add a session to ``sessions`` busy ones. If so, ``host.finish`` must follow.

        ``has_bulk``: even the least busy one carries a bulk transfer. ``is_silent``: one of them does not respond.
        """
        if not self.spread_reason or is_silent:
            return False
        limit = DISTANT_SESSIONS if self.spread_reason == "distance" and not has_bulk else SESSIONS_MAX
        return sessions < limit and self.host.try_start()

    def try_replace(self, *, through_gateways: bool) -> bool:
        """Return whether a handshake may test a silent peer, although the kernel has found nothing wrong."""
        return self._ration(through_gateways).take(self._clock())

    def refund_replacement(self, *, through_gateways: bool) -> None:
        """Record that such a handshake got a response while the old sessions got none, so they were at fault."""
        self._ration(through_gateways).tokens += 1

    def _ration(self, through_gateways: bool) -> TokenBucket:
        return self._through_gateways if through_gateways else self._direct
