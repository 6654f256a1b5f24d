"""The TLS session cache's contents, lifetime and size, with fake clocks and sessions."""

import ssl
from dataclasses import dataclass, field
from itertools import product
from types import SimpleNamespace
from typing import Any

from proxy.clusters.balancer import Key
from proxy.identity import resumption
from proxy.identity.resumption import (
    MAX_AGE_S,
    MAX_PEERS,
    SESSIONS_PER_PEER,
    TICKETLESS_CONNECTIONS_MAX,
    CachedSession,
    ServerContext,
    SessionCache,
)

CHAIN = (b"leaf",)
FOREVER = 1e12


def key(port: int = 1) -> Key:
    return Key("127.0.0.1", port, "backend", "backend-1")


@dataclass(eq=False)
class SessionSource:
    """A connection whose peer has given a ticket, or not."""

    ticket: bool = True
    received: int = 1
    made_s: float = 0.0
    lifetime_s: int = 7200
    asked: int = 0
    transport: Any = field(default=None)

    def __post_init__(self) -> None:
        self.transport = self

    def get_extra_info(self, name: str) -> Any:
        assert name == "ssl_object"
        self.asked += 1
        session = SimpleNamespace(
            has_ticket=self.ticket, time=self.made_s, timeout=7200, ticket_lifetime_hint=self.lifetime_s
        )
        return SimpleNamespace(session=session)


class Clocks:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.cache = SessionCache(lambda: self.now_s, lambda: self.now_s)

    def give(
        self, source: SessionSource, port: int = 1, until_s: float = FOREVER, before: CachedSession | None = None
    ) -> None:
        self.cache.watch((key(port), False), source, CHAIN, until_s, before)
        self.cache.ended((key(port), False), source)

    def take(self, port: int = 1, *, http2: bool = False) -> CachedSession | None:
        return self.cache.pop((key(port), http2))


def test_a_session_is_used_once_and_only_for_its_instance_and_context() -> None:
    c = Clocks()
    c.give(SessionSource())
    assert c.take(2) is None
    assert c.take(http2=True) is None
    kept = c.take()
    assert kept is not None
    assert kept.origin.chain_der == CHAIN
    assert c.take() is None


def test_the_session_cache_is_bounded() -> None:
    c = Clocks()
    for port in range(MAX_PEERS + 10):
        for _ in range(SESSIONS_PER_PEER + 3):
            c.give(SessionSource(), port)
    assert len(c.cache) == MAX_PEERS * SESSIONS_PER_PEER
    assert c.take(0) is None
    assert c.take(MAX_PEERS + 9) is not None


def test_a_session_expires_with_its_certificate_ticket_or_original_handshake() -> None:
    c = Clocks()
    c.give(SessionSource(), until_s=100.0)
    c.now_s = 100.0
    assert c.take() is None
    c.give(SessionSource(made_s=100.0, lifetime_s=50))
    c.now_s = 150.0
    assert c.take() is None
    c.give(SessionSource(made_s=160.0))  # the clock was set back
    assert c.take() is None
    c.give(SessionSource(made_s=150.0))
    kept = c.take()
    assert kept is not None
    c.now_s = 150.0 + MAX_AGE_S - 1
    c.give(SessionSource(made_s=c.now_s), before=kept)  # resumed: its age goes on
    kept = c.take()
    assert kept is not None
    c.give(SessionSource(made_s=c.now_s), before=kept)
    c.now_s += 1
    assert c.take() is None


def test_a_live_connection_is_polled_once_and_not_before_its_ticket_can_arrive() -> None:
    c = Clocks()
    silent, live = SessionSource(received=0), SessionSource()
    c.cache.watch((key(), False), live, CHAIN, FOREVER, None)
    c.cache.watch((key(), False), silent, CHAIN, FOREVER, None)
    assert c.take() is not None
    assert c.take() is None
    c.cache.ended((key(), False), live)
    assert (live.asked, silent.asked, len(c.cache)) == (1, 0, 0)
    c.cache.ended((key(), False), silent)
    assert len(c.cache) == 1


def test_a_live_connection_yields_no_session_once_its_certificate_has_expired() -> None:
    c = Clocks()
    for _ in range(2):
        c.cache.watch((key(), False), SessionSource(), CHAIN, 100.0, None)
    c.now_s = 99.0
    assert c.take() is not None
    c.now_s = 100.0
    assert c.take() is None


def test_polling_soon_stops_for_a_peer_without_tickets() -> None:
    c = Clocks()
    sources = [SessionSource(ticket=False) for _ in range(TICKETLESS_CONNECTIONS_MAX + 5)]
    for source in sources:
        c.give(source)
    assert sum(source.asked for source in sources) == TICKETLESS_CONNECTIONS_MAX


def test_a_withdrawn_connection_yields_no_session_later() -> None:
    c = Clocks()
    live = SessionSource()
    for withdraw in (c.cache.clear, lambda: c.cache.drop(key())):
        c.give(SessionSource())
        c.cache.watch((key(), False), live, CHAIN, FOREVER, None)
        withdraw()
        assert c.take() is None
        c.cache.ended((key(), False), live)
        assert (c.take(), live.asked) == (None, 0)


def test_a_server_context_is_replaced_when_old_full_or_invalidated() -> None:
    now_s, made = [0.0], 0

    class Context:
        number = 0

        def session_stats(self) -> dict[str, int]:
            return {"number": self.number}

    def make() -> ssl.SSLContext:
        nonlocal made
        made += 1
        return Context()  # type: ignore[return-value]

    context = ServerContext(make, lambda: now_s[0])
    first = context.current()
    assert context.current() is first
    now_s[0] = MAX_AGE_S
    second = context.current()
    assert second is not first
    second.number = resumption.MAX_SERVER_SESSIONS  # type: ignore[attr-defined]
    third = context.current()
    assert third is not second
    context.invalidate()
    assert context.current() is not third
    assert made == 4


def test_a_server_context_is_kept_until_it_can_hold_sessions() -> None:
    now_s, made = [0.0], []

    def make() -> ssl.SSLContext:
        made.append(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        return made[-1]

    context = ServerContext(make, lambda: now_s[0])
    context.invalidate()
    now_s[0] = MAX_AGE_S
    assert context.current() is made[0]
    now_s[0] += MAX_AGE_S - 1
    assert context.current() is made[0]
    now_s[0] += 1
    assert context.current() is made[1]
    context.invalidate()
    assert context.current() is made[2]


def test_only_consecutive_connections_without_a_ticket_or_a_resumption_end_the_attempts() -> None:
    def give_no_ticket(c: Clocks) -> None:
        c.give(SessionSource(ticket=False))

    def fail_to_resume(c: Clocks) -> None:
        c.give(SessionSource())
        c.cache.watch((key(), False), SessionSource(), CHAIN, FOREVER, None)
        c.cache.failed((key(), False))

    limit = TICKETLESS_CONNECTIONS_MAX
    for setback, streaks in product((give_no_ticket, fail_to_resume), ([limit], [limit - 1, limit - 1, limit])):
        c = Clocks()
        for streak in streaks:
            for _ in range(streak):
                setback(c)
            assert c.take() is None
            c.give(SessionSource())
            c.give(SessionSource(), before=c.take())
            assert (c.take() is not None) == (streak < limit)


def test_a_session_is_resumed_from_its_start_until_just_before_any_of_its_ends() -> None:
    for lifetime_s, until_s, end_s in ((9, FOREVER, 9), (7200, 9, 9), (7200, FOREVER, MAX_AGE_S)):
        for now_s in (-1, 0, end_s - 1, end_s):
            c = Clocks()
            c.give(SessionSource(lifetime_s=lifetime_s), until_s=until_s)
            c.now_s = now_s
            assert (c.take() is not None) == (now_s in (0, end_s - 1))


def test_the_least_recently_dialed_instance_goes_first_and_a_dropped_one_in_both_protocols() -> None:
    c = Clocks()
    for port in (*range(MAX_PEERS), 0, MAX_PEERS):
        c.give(SessionSource(), port)
    assert [c.take(port) is not None for port in (0, 1, 2)] == [True, False, True]
    c.cache.watch((key(0), True), SessionSource(), CHAIN, FOREVER, None)
    c.cache.drop(key(0))
    assert (c.take(0), c.take(0, http2=True)) == (None, None)


def test_only_so_many_live_connections_of_an_instance_are_watched() -> None:
    c = Clocks()
    for _ in range(SESSIONS_PER_PEER + 1):
        c.cache.watch((key(), False), SessionSource(), CHAIN, FOREVER, None)
    assert [c.take() is not None for _ in range(SESSIONS_PER_PEER + 1)] == [True] * SESSIONS_PER_PEER + [False]
