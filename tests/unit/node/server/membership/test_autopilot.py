"""Autopilot's rules: which servers are healthy, and which may be removed."""

from typing import Any

import pytest
from msgspec.structs import replace

from node.server.membership.autopilot import health, removable, state
from raftstate.model.rows.autopilot import AutopilotConfig
from raftstate.raft.membership import Member
from raftstate.replica.types import RaftStatus


def status(*members: tuple[str, bool], leader: str = "s1", lag: dict[str, int] | None = None) -> RaftStatus:
    rows = tuple(Member(name, f"{name}:8300", voter) for name, voter in members)
    return RaftStatus(leader, "leader", 7, leader, 90, 90, 1, 100, 100, 0, 0, rows, lag or {}, None)


THREE = (("s1", True), ("s2", True), ("s3", True))
FIVE = (*THREE, ("s4", True), ("s5", True))


def test_autopilot_counts_how_many_may_fail() -> None:
    well = {"s2": 0, "s3": 0}
    report = health(status(*THREE, lag=well), lambda name: True, {}, version=str)
    assert (report["Healthy"], report["FailureTolerance"]) == (True, 1)
    report = health(status(*THREE, lag=well), lambda name: name != "s3", {}, version=str)
    assert (report["Healthy"], report["FailureTolerance"]) == (False, 0)
    assert [server["SerfStatus"] for server in report["Servers"]] == ["alive", "alive", "failed"]
    lagging = health(status(*THREE, lag={"s2": 0, "s3": 1000}), lambda name: True, {}, version=str)
    assert [server["Healthy"] for server in lagging["Servers"]] == [True, True, False]


def test_a_server_that_does_not_respond_to_the_leader_is_unhealthy() -> None:
    """Its heartbeats are missed after seconds only; who waits for health after a kill must not go on at once."""
    well = {"s2": 0, "s3": 0}

    def seen(**raft: Any) -> dict[str, Any]:
        return health(
            replace(status(*THREE, lag=well), **raft), lambda name: True, {}, version=str, last_contact_max_s=5
        )

    for dead in (
        seen(last_contact_s={"s2": 0.05, "s3": 5.1}),
        seen(disconnected=frozenset({"s3"})),
        seen(lag={"s2": 0, "s3": 100}),  # the old leader after an election: the new one knows of no entry it has
    ):
        assert (dead["Healthy"], dead["FailureTolerance"]) == (False, 0)
        assert [server["Healthy"] for server in dead["Servers"]] == [True, True, False]
    assert [row["LastContact"] for row in seen(last_contact_s={"s2": 0.05, "s3": 0.9})["Servers"]] == [
        "0s",
        "50ms",
        "900ms",
    ]


def test_a_dead_server_is_removed_only_if_enough_remain() -> None:
    assert removable(status(*THREE), {"s3": 1e9}, after_s=60) is None, "a cluster of three keeps its places"
    assert removable(status(*FIVE), {"s5": 59.0}, after_s=60) is None
    assert removable(status(*FIVE), {"s5": 61.0}, after_s=60) == "s5"
    assert removable(status(*FIVE), {"s4": 61.0, "s5": 62.0}, after_s=60) == "s5", (
        "one at a time, the longest dead first"
    )
    assert removable(status(*FIVE), {"s3": 61.0, "s4": 61.0, "s5": 62.0}, after_s=60) is None, (
        "no majority would be well"
    )
    assert removable(status(*FIVE), {"s1": 1e9}, after_s=60) is None, "the leader is not dead"
    assert removable(status(*THREE, ("s9", False)), {"s9": 61.0}, after_s=60) == "s9", "a learner holds no vote"
    behind = {"s2": 0, "s3": 9999, "s4": 9999, "s5": 9999}
    assert removable(status(*FIVE, lag=behind), {"s5": 61.0}, after_s=60) is None, "no majority would follow the log"
    responding = replace(status(*FIVE), last_contact_s={"s5": 0.1})
    assert removable(responding, {"s5": 1e9}, after_s=60) is None, "only its heartbeats are missing"


@pytest.mark.parametrize(
    ("voters", "dead", "dead_s", "min_quorum", "is_removed"),
    [
        (4, 1, 10, 3, True),
        (6, 1, 10, 3, True),
        (6, 2, 10, 3, True),
        (4, 1, 9, 3, False),
        (4, 1, 10, 4, False),
        (6, 4, 600, 3, False),
        (3, 1, 600, 0, False),
        (5, 1, 600, 3, False),
        (5, 2, 599, 3, False),
        (5, 2, 600, 3, True),
        (5, 2, 600, 4, False),
    ],
)
def test_a_dead_voter_is_removed_early_if_that_raises_the_failure_tolerance(
    voters: int, dead: int, dead_s: float, min_quorum: int, is_removed: bool
) -> None:
    names = [f"s{number}" for number in range(1, voters + 1)]
    dead_for_s = dict.fromkeys(names[-dead:], dead_s)
    responding = status(*((name, True) for name in names), ("learner", False))
    silent = replace(responding, last_contact_s=dead_for_s)
    config = AutopilotConfig(min_quorum=min_quorum)
    assert (removable(silent, dead_for_s, after_s=1e6, config=config) in dead_for_s) == is_removed
    assert removable(responding, dead_for_s, after_s=1e6, config=config) is None
    assert removable(silent, {}, after_s=1e6, config=config) is None, "its agent sends heartbeats"


def test_dead_server_cleanup_is_configurable() -> None:
    off = AutopilotConfig(cleanup_dead_servers=False)
    assert removable(status(*FIVE), {"s5": 61.0}, after_s=60, config=off) is None
    two = AutopilotConfig(min_quorum=2)
    assert removable(status(*THREE), {"s3": 61.0}, after_s=60, config=two) == "s3"
    none = AutopilotConfig(min_quorum=0)
    assert removable(status(*THREE), {"s2": 61.0, "s3": 61.0}, after_s=60, config=none) is None, "never below quorum"
    many = AutopilotConfig(min_quorum=5)
    assert removable(status(*FIVE), {"s5": 61.0}, after_s=60, config=many) is None
    near = AutopilotConfig(max_trailing_logs=10)
    report = health(status(*THREE, lag={"s2": 11, "s3": 0}), lambda name: True, {}, version=str, config=near)
    assert [server["Healthy"] for server in report["Servers"]] == [True, False, True]
    seen = state(report)
    assert seen["Voters"] == ["s1", "s2", "s3"]
    assert seen["Leader"] == "s1"
    assert [seen["Servers"][name]["Status"] for name in ("s1", "s2")] == ["leader", "voter"]
