"""TLS 1.3 sessions that may be resumed: those that foreign peers gave us, and those that we let them resume.

A resumed handshake shows no certificate: it proves that the peer is who it was in the handshake before. So whoever
resumes is checked again by what that handshake proved (identity, revocation, trust, time), exactly as one who shows a
certificate; and no session outlives the TLS material it was made with, nor a change of revocations.

Sources: RFC 8446, sections 2.2, 4.6.1 (lifetime of what tickets derive from) and C.4 (a ticket is used once);
``docs/design/identity.md`` has what OpenSSL and Envoy do, and what was measured.
"""

from __future__ import annotations

import ssl
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from raftstate.model.sidecar import Key

SESSIONS_PER_PEER: Final = 32
"""Sessions kept for one instance, and live connections to it whose session may still be taken. With fewer, short
parallel calls find none."""
MAX_PEERS: Final = 32
"""Instances for which sessions are kept; the least recently dialed is dropped first. A session takes about 8 KiB, so
all of them take 8 MiB at most."""
MAX_AGE_S: Final = 1800.0
"""How long after a full handshake sessions that stem from it may be resumed."""
TICKETLESS_CONNECTIONS_MAX: Final = 3
"""Connections without a ticket, or failed resumptions, in a row after which a peer is no longer expected to
resume."""

MAX_SERVER_SESSIONS: Final = 1000
"""Sessions that a server context holds for its peers, at about 10 KiB each."""


class ServerContext:
    """A server's TLS context whose sessions peers may resume.

    What is resumed lies in the context itself: the peer's ticket is no more than a name for it (a *stateful* ticket).
    So it is forgotten with the context, which is replaced before it holds too many sessions or too old. OpenSSL's
    other kind of ticket carries the session sealed; making one decodes the peer's certificate once more, which in
    OpenSSL 3.0 costs as much as verifying it.
    """

    __slots__ = ("_clock", "_context", "_made_s", "_make")

    def __init__(self, make: Callable[[], ssl.SSLContext], clock: Callable[[], float] = time.monotonic) -> None:
        """``make`` makes a new context; its errors are raised here, and later by :meth:`current`."""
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
    """A live connection whose TLS session may be taken."""

    received: int
    """Bytes received from the peer's app; the ticket arrives before them."""
    transport: Any
    """Gives ``ssl_object``."""


class Origin(NamedTuple):
    """The full handshake that a session stems from."""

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
"""An instance, and whether HTTP/2 is offered to it: a session belongs to one context."""


class SessionCache:
    """Sessions to foreign peers, each for one more connection to the very instance that gave it.

    Valid for one :class:`~proxy.identity.contexts.TlsMaterial` and one set of revocations: :meth:`clear` when either
    changes.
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
        """Take the session of a connection that has ended."""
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
        """Drop an instance's sessions after a handshake failed that offered one."""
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
        # After a clock was set back, a session's age is wrong: then it is not resumed.
        return 0 <= age_s < lifetime_s and now_s < origin.until_s and self._monotonic() - origin.since_s < MAX_AGE_S
