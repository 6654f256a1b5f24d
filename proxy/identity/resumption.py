"""TLS 1.3 session resumption with non-Lictor peers (such as Envoy), as client and as server.

A resumed handshake presents no certificate; it only proves that the peer is the same as in the earlier handshake. The
result of that handshake (identity, revocation, trust, validity) is therefore checked again, exactly as for a full
handshake. No session outlives the TLS material that created it, or a change of revocations.

Sources: RFC 8446, sections 2.2, 4.6.1 (lifetime of the keying material) and C.4 (a ticket is used once).
``docs/design/identity.md`` describes what OpenSSL and Envoy do.

Three other ways to speed up handshakes are not used:

- TLS early data is disabled, because an attacker can replay it.
- Callers cannot resume a session with Lictor's Envoy sidecars. Those are configured to issue no session tickets,
  because Envoy cannot check a caller's expiry on resumption.
- Lictor opens no connections in advance to other proxies, such as Envoy. For a TCP service, that proxy would pass
  each unused connection on to the application.
"""

import ssl
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

from raftstate.model.proxy.sidecar import Key

SESSIONS_PER_PEER: Final = 32
"""Maximum cached sessions per instance, and maximum open connections that may still provide one.

With a lower limit, short parallel calls would find no session to resume.
"""
MAX_PEERS: Final = 32
"""Maximum instances for which sessions are kept; the least recently dialed is dropped first.

A session takes about 8 KiB, so the cache takes at most 8 MiB.
"""
MAX_AGE_S: Final = 1800.0
"""How long after a full handshake the sessions derived from it may be resumed."""
TICKETLESS_CONNECTIONS_MAX: Final = 3
"""Stop expecting tickets from a peer after this many consecutive connections had none, or failed to resume."""

MAX_SERVER_SESSIONS: Final = 1000
"""Maximum sessions that a server context holds for its peers, at about 10 KiB each."""


class ServerContext:
    """A server TLS context whose sessions peers may resume.

    Tickets are *stateful*: the session is stored in the context, and the ticket only identifies it. Sessions are
    discarded with the context, which is replaced before they get too numerous or too old. A stateless ticket would
    contain the encrypted session, and creating one decodes the peer's certificate again, which in OpenSSL 3.0 costs
    as much as verifying it.

    A context that has not been used yet holds no sessions. It is kept, so that the first handshake can use it.
    """

    __slots__ = ("_clock", "_context", "_factory", "_first_used_at")

    def __init__(self, factory: Callable[[], ssl.SSLContext], clock: Callable[[], float] = time.monotonic) -> None:
        """``factory`` creates a context; its errors are raised here, and later by :meth:`current`."""
        self._factory = factory
        self._clock = clock
        self._context: ssl.SSLContext | None = factory()
        self._first_used_at: float | None = None

    def current(self) -> ssl.SSLContext:
        """Return the context for the next handshake. Raises OSError if it is due for renewal and that fails."""
        context, now_s = self._context, self._clock()
        if self._first_used_at is None:
            self._first_used_at = now_s
        if (
            context is None
            or now_s >= self._first_used_at + MAX_AGE_S
            or context.session_stats()["number"] >= MAX_SERVER_SESSIONS
        ):
            context = self._context = self._factory()
            self._first_used_at = now_s
        return context

    def invalidate(self) -> None:
        """Invalidate all sessions made so far."""
        if self._first_used_at is not None:
            self._context = None


class SessionSource(Protocol):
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


class CachedSession(NamedTuple):
    """A session that can be resumed."""

    session: ssl.SSLSession
    origin: Origin


class _PeerSessions:
    """Sessions of one instance."""

    __slots__ = ("failed", "live", "sessions", "ticketless")

    def __init__(self) -> None:
        self.sessions: list[CachedSession] = []
        self.live: dict[SessionSource, Origin] = {}
        self.ticketless = 0
        """Consecutive connections that provided no ticket."""
        self.failed = 0
        """Consecutive failures to resume."""


CacheKey = tuple[Key, bool]
"""An instance, and whether HTTP/2 is offered to it, because a session belongs to one context."""


class SessionCache:
    """Sessions with non-Lictor peers. Each is used once, and only for the instance that issued it.

    The cache is valid for one :class:`~proxy.identity.contexts.TlsMaterial` and one set of revocations. Call
    :meth:`clear` when either changes.
    """

    def __init__(
        self, monotonic: Callable[[], float] = time.monotonic, wall: Callable[[], float] = time.time
    ) -> None:
        self._monotonic = monotonic
        self._wall = wall
        self._peers: OrderedDict[CacheKey, _PeerSessions] = OrderedDict()

    def __len__(self) -> int:
        return sum(len(peer.sessions) for peer in self._peers.values())

    def watch(
        self,
        cache_key: CacheKey,
        source: SessionSource,
        chain_der: tuple[bytes, ...],
        until_s: float,
        resumed_session: CachedSession | None,
    ) -> None:
        """Expect a session from a new connection. ``resumed_session``: the session that it resumed."""
        peer = self._peers.get(cache_key)
        if peer is None:
            peer = self._peers[cache_key] = _PeerSessions()
            if len(self._peers) > MAX_PEERS:
                self._peers.popitem(last=False)
        self._peers.move_to_end(cache_key)
        if resumed_session is not None:
            peer.failed = 0
        if max(peer.ticketless, peer.failed) < TICKETLESS_CONNECTIONS_MAX and len(peer.live) < SESSIONS_PER_PEER:
            since_s = resumed_session.origin.since_s if resumed_session is not None else self._monotonic()
            peer.live[source] = Origin(chain_der, since_s, until_s)

    def ended(self, cache_key: CacheKey, source: SessionSource) -> None:
        """Cache the session of a connection that has ended."""
        peer = self._peers.get(cache_key)
        if peer is None:
            return
        origin = peer.live.pop(source, None)
        if origin is not None and len(peer.sessions) < SESSIONS_PER_PEER:
            cached = self._read(peer, source, origin)
            if cached is not None:
                peer.sessions.append(cached)

    def pop(self, cache_key: CacheKey) -> CachedSession | None:
        """Return the newest session that can be resumed, and remove it."""
        peer = self._peers.get(cache_key)
        if peer is None:
            return None
        while peer.sessions:
            cached = peer.sessions.pop()
            if self._usable(cached):
                return cached
        for source in reversed(peer.live):
            if source.received:
                live_session = self._read(peer, source, peer.live.pop(source))
                return live_session if live_session is not None and self._usable(live_session) else None
        return None

    def failed(self, cache_key: CacheKey) -> None:
        """Drop an instance's sessions after a resumption attempt failed."""
        peer = self._peers.get(cache_key)
        if peer is not None:
            peer.failed += 1
            peer.sessions.clear()
            peer.live.clear()

    def drop(self, key: Key) -> None:
        """Drop all sessions of an instance."""
        for cache_key in ((key, False), (key, True)):
            self._peers.pop(cache_key, None)

    def clear(self) -> None:
        """Drop all sessions."""
        self._peers.clear()

    def _read(self, peer: _PeerSessions, source: SessionSource, origin: Origin) -> CachedSession | None:
        session = source.transport.get_extra_info("ssl_object").session
        if session is None or not session.has_ticket:
            peer.ticketless += 1
            return None
        peer.ticketless = 0
        return CachedSession(session, origin)

    def _usable(self, cached: CachedSession) -> bool:
        session, origin = cached
        now_s = self._wall()
        age_s = now_s - session.time
        lifetime_s = min(session.timeout, session.ticket_lifetime_hint)
        # If the clock was set back, the session's age is wrong, so it is not resumed.
        return 0 <= age_s < lifetime_s and now_s < origin.until_s and self._monotonic() - origin.since_s < MAX_AGE_S
