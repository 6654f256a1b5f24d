"""Deadlines compared with a naive reference implementation, and view deltas that add up to the full view."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.backend.acl.queries import QUERIES
from node.backend.interface import ViewEvent
from node.backend.rpc.mass_disconnects import ConnectionLosses
from node.backend.state_reads.views import as_delta, canonical, difference, merge, rows_of
from node.server.duties.liveness import GRACE_S_MAX, Deadlines, GracePeriod, heartbeat_interval_s
from raftstate.model.rows.catalog import Check, InstanceHealth, Node, ServiceInstance
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kv import KVEntry, Session

names = st.sampled_from(["a", "b", "c", "d"])
steps = st.lists(
    st.one_of(
        st.tuples(st.just("beat"), names, st.floats(0.1, 9.0)),
        st.tuples(st.just("forget"), names, st.just(0.0)),
        st.tuples(st.just("pass"), names, st.floats(0.0, 7.0)),
        st.tuples(st.just("keep"), names, st.just(0.0)),
    ),
    max_size=60,
)


@given(steps)
def test_deadlines_expire_once_and_only_when_due(script: list[tuple[str, str, float]]) -> None:
    deadlines, naive, now = Deadlines(5.0), dict[str, float](), 100.0
    for what, name, amount in script:
        if what == "beat":
            deadlines.renew(name, now, amount)
            naive[name] = now + amount
        elif what == "forget":
            deadlines.remove(name)
            naive.pop(name, None)
        elif what == "keep":
            deadlines.sync({name}, now)
            naive = {name: naive.get(name, now + 5.0)}
        else:
            now += amount
            due = {known for known, at in naive.items() if at <= now}
            assert set(deadlines.expired(now)) == due
            naive = {known: at for known, at in naive.items() if known not in due}
        assert len(deadlines) == len(naive)


def test_a_new_leader_gives_everyone_a_full_deadline() -> None:
    deadlines = Deadlines(5.0)
    deadlines.renew("a", 0.0)
    deadlines.reset(["a", "b"], 4.0)
    assert deadlines.expired(8.9) == []
    assert sorted(deadlines.expired(9.0)) == ["a", "b"]


def test_the_heartbeat_interval_grows_with_the_agent_count_up_to_a_limit() -> None:
    assert heartbeat_interval_s(300, 3, 5.0) == 0.1, "less than their own interval, which counts then"
    assert heartbeat_interval_s(5000, 3, 5.0) == pytest.approx(1.667, abs=0.001)
    assert heartbeat_interval_s(20_000, 3, 5.0) == heartbeat_interval_s(10**6, 1, 5.0) == 2.0, (
        "two in a deadline, whatever comes"
    )
    assert heartbeat_interval_s(5, 0, 5.0) > 0.0


def test_missed_heartbeats_are_tolerated_for_a_limited_time_under_overload() -> None:
    grace = GracePeriod(5.0)
    assert not grace.is_active(0.0)
    grace.record_overload(100.0)
    assert grace.is_active(104.9)
    assert not grace.is_active(105.0)
    held = []
    for now in range(101, 240):  # crowded by strangers, all the time
        grace.record_overload(float(now))
        if grace.is_active(float(now)):
            held.append(now)
    assert held == [*range(101, 165), *range(225, 240)]
    grace = GracePeriod(5.0)
    grace.record_overload(100.0)
    grace.record_overload(105.0 + GRACE_S_MAX)
    assert grace.is_active(109.0 + GRACE_S_MAX), "it had been quiet"


def test_a_mass_disconnect_is_distinguished_from_normal_churn() -> None:
    losses = ConnectionLosses()
    for _ in range(15):
        losses.record(10.0)
    assert not losses.is_mass_disconnect(10.0, 0), "a few agents of few"
    losses.record(11.0)
    assert losses.is_mass_disconnect(11.0, 144)
    assert not losses.is_mass_disconnect(11.0, 145), "less than a tenth"
    assert losses.is_mass_disconnect(15.0, 0)
    assert not losses.is_mass_disconnect(15.1, 0), "the rest is long ago"
    for tick in range(1000):  # 1,700 agents that move to another server every five minutes
        losses.record(20.0 + tick * 0.18)
        assert not losses.is_mass_disconnect(20.0 + tick * 0.18, 1700)


def test_many_heartbeats_use_bounded_memory() -> None:
    deadlines = Deadlines(5.0)
    for number in range(10_000):
        deadlines.renew("a", float(number))
    assert len(deadlines._heap) < 200


rows = st.dictionaries(st.text(max_size=3), st.integers(0, 3) | st.lists(st.integers(0, 2), max_size=2), max_size=6)


@given(st.lists(rows, min_size=1, max_size=6))
def test_deltas_add_up_to_the_whole(versions: list[dict[str, object]]) -> None:
    held = merge({}, ViewEvent(1, True, versions[0]))
    for index, version in enumerate(versions[1:], 2):
        upserts, deletes = difference(held, version)
        assert not any(key in held and held[key] == row for key, row in upserts.items()), "only what changed"
        held = merge(held, ViewEvent.unpack(ViewEvent(index, False, upserts, deletes).packed))
        assert held == version


@given(rows, rows)
def test_a_subscriber_sees_a_reset_as_a_delta(held: dict[str, object], now: dict[str, object]) -> None:
    event = as_delta(held, ViewEvent(9, True, now))
    if event is None:
        assert held == now
    else:
        assert not event.reset
        assert merge(held, event) == now


def test_equal_parameters_share_a_view_whatever_their_order() -> None:
    assert canonical("q", {"a": 1, "b": ["x"]}) == canonical("q", {"b": ("x",), "a": 1})
    assert canonical("q", {"a": {"y": 1, "x": 2}}) == canonical("q", {"a": {"x": 2, "y": 1}})
    assert (
        len({canonical("q", None), canonical("q", {"a": 1}), canonical("q", {"a": "1"}), canonical("r", None)}) == 4
    )


_NODE, _SERVICES = Node("n1", "10.0.0.1"), [ServiceInstance("n1", name, "web") for name in ("a", "b")]
_ROWS: dict[str, list[object]] = {
    "catalog.nodes": [_NODE, Node("n2", "10.0.0.2")],
    "catalog.node_rows": [_NODE, *_SERVICES],
    "catalog.services_by_port": list(_SERVICES),
    "health.service": [InstanceHealth(_NODE, row) for row in _SERVICES],
    "health.node": [Check("n1", "serfHealth"), Check("n1", "service:a", service_id="a")],
    "intentions.list": [Intention("web", "db", id="1", action="allow"), Intention("*", "db", id="2", action="deny")],
    "connect.revocations": [Revocation("service", "web", "web"), Revocation("instance", "web", "web-1")],
    "kv.list": [KVEntry(0, "a", 0, b""), KVEntry(0, "b", 0, b"")],
    "session.list": [Session("s1", "n1"), Session("s2", "n1")],
}


@pytest.mark.parametrize("query", _ROWS)
def test_each_row_has_its_own_key(query: str) -> None:
    assert QUERIES[query].row_key is not None
    assert len(rows_of(query, _ROWS[query])) == len(_ROWS[query])
