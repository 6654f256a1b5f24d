"""When a mux session counts as stalled, on a fake clock, and where calls go meanwhile."""

import random

import pytest

from proxy.clusters.balancer import Balancer
from proxy.mux import frames
from proxy.mux.congestion import HostRoundTrip
from proxy.mux.session import INITIAL_PINGS
from proxy.mux.watchdog import CHECK_INTERVAL_S
from proxy.router.route import Destination
from raftstate.model.proxy.plan import ResolverNode
from raftstate.model.proxy.sidecar import Endpoint
from tests.support.sidecars.watchdog import Watched

PONG = frames.frame(frames.PONG, 0)


@pytest.mark.parametrize(("round_trip_s", "stalled_at"), [(0.01, 1.5), (1.0, 4.5)])
async def test_silence_is_reported_once_and_ends_with_the_pong(round_trip_s: float, stalled_at: float) -> None:
    watched = Watched(round_trip_s)
    watched.advance(10)
    assert (watched.session.core.pings, watched.stream.closed) == (2, False)
    watched.session.data_received(PONG * 2)
    watched.advance(0.5)
    assert watched.changes == [(stalled_at, True), (10.5, False)]


@pytest.mark.parametrize(
    "data",
    [frames.frame(frames.PING, 0), frames.window(1, 1), frames.frame(frames.ACCEPT, 1), PONG],
    ids=["keepalive", "window", "accept", "earlier-pong"],
)
async def test_a_stall_continues_while_only_the_return_path_works(data: bytes) -> None:
    watched = Watched()
    watched.advance(10)
    watched.session.data_received(data)
    watched.set_tcp(delivered=1)  # a mesh gateway acknowledges data even if it cannot forward it
    watched.advance(10)
    assert watched.changes == [(1.5, True)]
    watched.session.data_received(PONG * 2)
    watched.advance(0.5)
    assert watched.changes == [(1.5, True), (20.5, False)]


async def test_data_ends_a_stall_if_the_ping_is_queued_behind_a_moving_backlog() -> None:
    watched = Watched()
    watched.advance(10)
    watched.session.data_received(frames.window(1, 1))
    watched.set_tcp(unacked=3, unsent=9000, delivered=1)
    watched.advance(10)
    assert watched.changes == [(1.5, True), (10.5, False)]


@pytest.mark.parametrize(("rtt_s", "stalled_at"), [(0.04, 1.5), (2.0, 8.5), (60.0, 10.5)])
async def test_the_ping_timeout_follows_the_current_round_trip_time(rtt_s: float, stalled_at: float) -> None:
    watched = Watched()
    watched.set_tcp(rtt_s=rtt_s)
    watched.advance(20)
    assert watched.changes == [(stalled_at, True)]


@pytest.mark.parametrize(("unsent", "stalled_at"), [(9000, 6.0), (0, 1.5)], ids=["congested", "frozen"])
async def test_acknowledgements_count_only_while_the_ping_is_queued(unsent: int, stalled_at: float) -> None:
    watched = Watched()
    for delivered in range(10):
        watched.set_tcp(unacked=3, unsent=unsent, delivered=delivered)
        watched.advance(CHECK_INTERVAL_S)
    watched.advance(5)
    assert watched.changes == [(stalled_at, True)]


async def test_a_session_uses_the_round_trip_time_of_others_to_the_same_host() -> None:
    host = HostRoundTrip()
    busy, idle = Watched(host=host), Watched(host=host)
    busy.set_tcp(rtt_s=2.0)
    busy.advance(CHECK_INTERVAL_S)
    idle.advance(20)
    assert idle.changes == [(8.5, True)]


async def test_a_pong_is_enough_and_an_idle_session_needs_no_timer() -> None:
    watched = Watched()
    watched.advance(1)
    for _ in range(INITIAL_PINGS):
        watched.session.data_received(PONG)
    watched.advance(60)
    assert (watched.changes, watched.due) == ([], None)
    watched.stream.write(b"request")
    watched.advance(2)
    assert watched.changes == [(62.5, True)]


async def test_a_session_that_receives_data_is_not_pinged() -> None:
    watched = Watched()
    for _ in range(20):
        watched.session.data_received(frames.window(1, 1))
        watched.stream.write(b"request")
        watched.advance(CHECK_INTERVAL_S)
    assert (watched.changes, watched.session.core.pings) == ([], 1)


async def test_a_late_pong_does_not_shorten_the_measured_round_trip() -> None:
    watched = Watched()
    watched.session._keepalive()
    watched.session.data_received(PONG)
    assert watched.session.round_trip_s == float("inf")


@pytest.mark.parametrize(
    ("unresponsive", "unhealthy", "expected"),
    [("", "", "a"), ("a", "", "b"), ("ab", "", "a"), ("a", "b", "a"), ("b", "a", "b")],
)
def test_an_unresponsive_target_is_skipped_only_for_a_usable_one(
    unresponsive: str, unhealthy: str, expected: str
) -> None:
    balancers = (Balancer(random.random), Balancer(random.random))
    for name, balancer in zip("ab", balancers, strict=True):
        balancer.update([Endpoint("n", "127.0.0.1", 1, "db", name, healthy=name not in unhealthy)])
        balancer.set_unresponsive([key for key in balancer.instances if name in unresponsive])
    instance = Destination(balancers, ResolverNode("a"), "db", "db", "tcp").pick(1.0)
    assert instance is not None
    assert instance.key.instance == expected
