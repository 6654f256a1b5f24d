"""Which session gets a call, and what makes a proxy open another."""

import struct

import pytest

from proxy.clusters.session_group import SessionGroup
from proxy.clusters.session_policy import SPREAD_S, HandshakeBudget, SessionPolicy
from proxy.mux import frames
from proxy.mux.congestion import QUEUE_BYTES_MAX, QUEUE_BYTES_MIN, parse_tcp_info
from proxy.mux.flow import BASE_WINDOW_BYTES, MAX_WINDOW_BYTES, GrowthBudget, ReceiveWindow
from proxy.mux.path import PathMonitor
from proxy.net.memory_budget import MemoryBudget
from tests.support.sidecars.mux_wire import Wire
from tests.support.sidecars.watchdog import Clock, Watched

OFFSETS = {
    "retransmits": 2,
    "rtt": 68,
    "total_retrans": 100,
    "pacing_rate": 104,
    "min_rtt": 148,
    "data_segs_out": 156,
    "dsack_dups": 216,
    "rcv_ooopack": 224,
}


def tcp_info(**fields: int) -> bytearray:
    info = bytearray(228)
    for name, value in fields.items():
        struct.pack_into("I", info, OFFSETS[name], value)
    return info


def group_of(count: int, clock: Clock | None = None, **fields: int) -> tuple[SessionGroup, list[Watched]]:
    """Return a group whose sessions have one call each."""
    clock = clock or Clock()
    group = SessionGroup(SessionPolicy(HandshakeBudget(clock), clock), lambda: None)
    members = [Watched() for _ in range(count)]
    for member in members:
        member.tcp_info = tcp_info(**fields)
        group.add(member.session)
    return group, members


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"min_rtt": 2000}, ""),
        ({"min_rtt": 0xFFFFFFFF}, ""),
        ({"min_rtt": 40_000}, "distance"),
        ({"total_retrans": 5, "data_segs_out": 1000}, "loss"),
        ({"rcv_ooopack": 5, "data_segs_out": 1000}, "loss"),
        ({"total_retrans": 5, "data_segs_out": 100_000}, ""),
        ({"total_retrans": 5, "dsack_dups": 5, "data_segs_out": 1000}, ""),
    ],
)
async def test_only_a_bad_path_gets_more_sessions_and_no_call_waits(fields: dict[str, int], reason: str) -> None:
    group, (member,) = group_of(1, **fields)
    assert {group.pick() for _ in range(100)} == {member.session}
    assert (group.policy.spread_reason, group.try_spread()) == (reason, bool(reason))


async def test_spreading_ends_after_the_evidence() -> None:
    clock = Clock()
    group, (member,) = group_of(1, clock, total_retrans=5)
    clock.now = SPREAD_S
    group.review(member.session)
    assert (group.policy.spread_reason, member.session.core.has_alternatives) == ("", False)


@pytest.mark.parametrize("retransmits", [0, 3], ids=["paused-process", "paused-host"])
async def test_a_pause_of_the_peer_spreads_no_calls(retransmits: int) -> None:
    group, (member,) = group_of(1)
    member.tcp_info = tcp_info(retransmits=retransmits, total_retrans=retransmits)
    member.advance(3)
    group.review(member.session)
    assert group.pick() is None
    assert group.silent_peer_sessions() == ([] if retransmits else [member.session])
    member.tcp_info = tcp_info(total_retrans=10 * retransmits)
    member.session.data_received(frames.frame(frames.PONG, 0) * member.session.core.pings)
    for _ in range(3):
        member.advance(0.5)
        group.review(member.session)
        assert not group.policy.spread_reason


async def test_no_session_is_added_on_a_bad_path_while_another_is_silent() -> None:
    group, (first, second) = group_of(2, total_retrans=5)
    second.advance(2)
    assert group.pick() is first.session
    assert not group.try_spread()


@pytest.mark.parametrize(("rtt_us", "reason"), [(100, ""), (30_000, "congestion")], ids=["busy-peer", "full-link"])
async def test_slow_pings_are_congestion_only_if_the_kernel_agrees(rtt_us: int, reason: str) -> None:
    group, (member,) = group_of(1, rtt=rtt_us)
    member.session.round_trip_s = 0.001
    member.session._last_round_trip_s = 0.5
    for _ in range(2):
        group.sessions[member.session]._sampled_at -= 0.5
        member.session.core.bulk_bytes += 5_000_000
        group.review(member.session)
    assert group.policy.spread_reason == reason


async def test_a_call_avoids_bulk_transfers_and_then_other_calls() -> None:
    group, (bulk, busy, quiet) = group_of(3, min_rtt=40_000)
    bulk.session.core.bulk_bytes = 1 << 30
    group.review(bulk.session)
    busy.stream.set_calls(3)
    quiet.stream.set_calls(2)
    assert group.pick() is quiet.session
    bulk.stream.abort()
    assert group.pick() is bulk.session


async def test_no_call_goes_to_a_session_that_is_stalled_or_retransmitting() -> None:
    group, (first, second) = group_of(2)
    second.advance(2)
    assert group.pick() is first.session
    first.tcp_info = tcp_info(retransmits=1)
    first.session._awaiting_since -= 1
    assert group.pick() is None
    recovered = group.next_change()
    first.session.data_received(frames.window(1, 1))
    first.tcp_info = tcp_info()
    group.review(first.session)
    assert recovered.done()


@pytest.mark.parametrize(
    ("bytes_per_s", "delay_s", "expected"),
    [(6_000_000, 0.03, True), (6_000_000, 0.002, False), (0, 0.5, False), (500_000_000, 0.03, False)],
    ids=["slow-link", "no-queue", "busy-peer", "busy-cpu"],
)
def test_congestion_is_a_lasting_queue_behind_a_slow_transfer(
    bytes_per_s: int, delay_s: float, expected: bool
) -> None:
    monitor = PathMonitor(0.0)
    assert [monitor.record_transfer(bytes_per_s * now, 4, delay_s, float(now)) for now in (1, 2)] == [False, expected]


@pytest.mark.parametrize(
    ("rate", "expected"),
    [(10**6, QUEUE_BYTES_MIN), (10**8, 400_000), (4 * 10**9, QUEUE_BYTES_MAX), (0, QUEUE_BYTES_MAX)],
)
def test_the_send_queue_follows_the_rate(rate: int, expected: int) -> None:
    assert parse_tcp_info(bytes(tcp_info(pacing_rate=rate))).queue_bytes == expected


def test_batches_of_small_calls_are_not_a_transfer() -> None:
    monitor = PathMonitor(0.0)
    assert not any(monitor.record_transfer(6_000_000 * now, 5000 * now, 0.05, float(now)) for now in (1, 2, 3))


def test_a_small_write_overtakes_waiting_bulk_data() -> None:
    wire = Wire()
    *bulk, small = (wire.open().stream for _ in range(5))
    wire.settle()
    wire.client.batch_bytes = QUEUE_BYTES_MIN
    wire.client.blocked = True
    for stream in bulk:
        stream.write(bytes(BASE_WINDOW_BYTES))
    small.write(b"request")
    wire.client.blocked = False
    wire.client.pump()
    sent = frames.FrameParser().feed(b"".join(wire.client.take_output()))
    assert [(stream_id, len(data)) for _, stream_id, data in sent] == [(small.id, 7), (bulk[0].id, QUEUE_BYTES_MIN)]


def test_a_window_follows_the_rate_up_and_down() -> None:
    now = 1.0
    budget, memory = GrowthBudget(1 << 30), MemoryBudget()
    budget.round_trip_s = 0.1
    budget.clock = lambda: now
    window = ReceiveWindow(budget, memory, BASE_WINDOW_BYTES)
    for rate, expected in ((10**7, 3_000_000), (10**9, MAX_WINDOW_BYTES), (10**5, BASE_WINDOW_BYTES)):
        for _ in range(1000):
            now += 65536 / rate
            window.received(65536)
        assert window.size == pytest.approx(expected, rel=0.01)
    window.close()
    assert memory.granted == 0
