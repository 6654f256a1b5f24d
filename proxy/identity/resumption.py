"""TLS 1.3 session resumption with foreign peers, as client and as server.

A resumed handshake presents no certificate; it only proves that the peer is the same as in the earlier handshake. The
result of that handshake (identity, revocation, trust, validity) is therefore checked again, exactly as for a full
handshake. No session outlives the TLS material that created it, or a change of revocations.

Sources: RFC 8446, sections 2.2, 4.6.1 (lifetime of the keying material) and C.4 (a ticket is used once).
``docs/design/identity.md`` describes what OpenSSL and Envoy do, and has measurements.
"""

from __future__ import annotations

import ssl
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from raftstate.model.sidecar import Key

SESSIONS_PER_PEER: Final = 32
"""Maximum cached sessions per instance, and maximum open connections that may still provide one.

With fewer, short parallel calls would find none.
"""
MAX_PEERS: Final = 32
"""Instances for which sessions are kept; the least recently dialed is dropped first. A session takes about 8 KiB, so
all of them take 8 MiB at most."""
MAX_AGE_S: Final = 1800.0
"""How long after a full handshake the sessions derived from it may be resumed."""
TICKETLESS_CONNECTIONS_MAX: Final = 3
"""After this many consecutive connections without a ticket or with a failed resumption, stop expecting it."""

MAX_SERVER_SESSIONS: Final = 1000
"""Sessions that a server context holds for its peers, at about 10 KiB each."""


class ServerContext:
    """A server TLS context whose sessions peers may resume.

    Tickets are *stateful*: the session is stored in the context, and the ticket only identifies it. Sessions are
    discarded with the context, which is replaced before they get too numerous or too old. A stateless ticket would
    contain the encrypted session, and creating one decodes the peer's certificate again, which in OpenSSL 3.0 costs
    as much as verifying it.
    """

    __slots__ = ("_clock", "_context", "_made_s", "_make")

    def __init__(self, make: Callable[[], ssl.SSLContext], clock: Callable[[], float] = time.monotonic) -> None:
        """``make`` creates a context; its errors are raised here, and later by :meth:`current`."""
        self._make = make
        self._clock = clock
        self._context: ssl.SSLContext | None = make()
        self._made_s = clock()

    def current(self) -> ssl.SSLContext:
        """Return the context for the next handshake. Raises OSError when a new one is due and cannot be made."""
        context, now_s = self._context, self._clock()
        if (
            context is None
            or now_s >= self._made_s + MAX_AGE_S
            or context.session_stats()["number"] >= MAX_SERVER_SESSIONS
        ):
            context = self._context = self._make()
            self._made_s = now_s
        return context

    def forget(self) -> None:
        """Invalidate all sessions made so far."""
        self._context = None


class Giver(Protocol):
    """An open connection that may provide a TLS session."""

    received: int
    """Bytes received from the peer's app; the ticket arrives before them."""
    transport: Any
    """Provides ``ssl_object``."""


class Origin(NamedTuple):
    """The full handshake from which a session derives."""

    chain_der: tuple[bytes, ...]
    """The peer's chain, certificate first."""
    since_s: float
    """Time of the handshake, by the monotonic clock."""
    until_s: float
    """Unix time at which the first certificate of the chain expires."""


class Kept(NamedTuple):
    """A session that can be resumed."""

    session: ssl.SSLSession
    origin: Origin


class _Place:
    """Sessions of one instance."""

    __slots__ = ("failed", "live", "sessions", "ticketless")

    def __init__(self) -> None:
        self.sessions: list[Kept] = []
        self.live: dict[Giver, Origin] = {}
        self.ticketless = 0
        self.failed = 0


Place = tuple[Key, bool]
"""An instance, and whether HTTP/2 is offered to it, because a session belongs to one context."""


class SessionCache:
    """Sessions with foreign peers. Each is used once, and only for the instance that issued it.

    The cache is valid for one :class:`~proxy.identity.contexts.TlsMaterial` and one set of revocations. Call
    :meth:`clear` when either changes.
    """

    def __init__(
        self, monotonic: Callable[[], float] = time.monotonic, wall: Callable[[], float] = time.time
    ) -> None:
        self._monotonic = monotonic
        self._wall = wall
        self._places: OrderedDict[Place, _Place] = OrderedDict()

    def __len__(self) -> int:
        return sum(len(place.sessions) for place in self._places.values())

    def watch(
        self, at: Place, giver: Giver, chain_der: tuple[bytes, ...], until_s: float, before: Kept | None
    ) -> None:
        """Expect a session from a new connection. ``before``: the session that it resumed."""
        place = self._places.get(at)
        if place is None:
            place = self._places[at] = _Place()
            if len(self._places) > MAX_PEERS:
                self._places.popitem(last=False)
        self._places.move_to_end(at)
        if before is not None:
            place.failed = 0
        if max(place.ticketless, place.failed) < TICKETLESS_CONNECTIONS_MAX and len(place.live) < SESSIONS_PER_PEER:
            since_s = before.origin.since_s if before is not None else self._monotonic()
            place.live[giver] = Origin(chain_der, since_s, until_s)

    def ended(self, at: Place, giver: Giver) -> None:
        """Cache the session of a connection that has ended."""
        place = self._places.get(at)
        if place is None:
            return
        origin = place.live.pop(giver, None)
        if origin is not None and len(place.sessions) < SESSIONS_PER_PEER:
            kept = self._read(place, giver, origin)
            if kept is not None:
                place.sessions.append(kept)

    def take(self, at: Place) -> Kept | None:
        """Return the newest session that can be resumed, and remove it."""
        place = self._places.get(at)
        if place is None:
            return None
        while place.sessions:
            kept = place.sessions.pop()
            if self._usable(kept):
                return kept
        for giver in reversed(place.live):
            if giver.received:
                kept_now = self._read(place, giver, place.live.pop(giver))
                return kept_now if kept_now is not None and self._usable(kept_now) else None
        return None

    def failed(self, at: Place) -> None:
        """Drop an instance's sessions after a resumption attempt failed."""
        place = self._places.get(at)
        if place is not None:
            place.failed += 1
            place.sessions.clear()
            place.live.clear()

    def drop(self, key: Key) -> None:
        """Drop all sessions of an instance."""
        for at in ((key, False), (key, True)):
            self._places.pop(at, None)

    def clear(self) -> None:
        """Drop all sessions."""
        self._places.clear()

    def _read(self, place: _Place, giver: Giver, origin: Origin) -> Kept | None:
        session = giver.transport.get_extra_info("ssl_object").session
        if session is None or not session.has_ticket:
            place.ticketless += 1
            return None
        place.ticketless = 0
        return Kept(session, origin)

    def _usable(self, kept: Kept) -> bool:
        session, origin = kept
        now_s = self._wall()
        age_s = now_s - session.time
        lifetime_s = min(session.timeout, session.ticket_lifetime_hint)
        # If the clock was set back, the session's age is wrong, so it is not resumed.
        return 0 <= age_s < lifetime_s and now_s < origin.until_s and self._monotonic() - origin.since_s < MAX_AGE_S
