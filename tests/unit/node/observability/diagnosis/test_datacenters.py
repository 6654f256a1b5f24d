"""Which states of replication and joins are problems, and for whom."""

from typing import Any

import pytest

from node.errors import NO_LINK, NoLink
from node.observability.diagnosis.clusters import Datacenters
from node.observability.diagnosis.findings import DEGRADED, STOPPED, WARNING
from tests.support.diagnosis.evidence import diagnose

LINK = {"Datacenter": "dc2", "State": "up", "Servers": [], "Dialable": True, "InboundOnly": False, "ReturnError": ""}


def problems(own: str, other: str, join_error: str = "", **dc2: Any) -> list[tuple[str, int]]:
    link = LINK | {"Datacenter": other}
    federation: Any = {"Datacenter": own, "Server": "server-1", "Links": [link], "JoinError": join_error}
    status: Any = {"State": "replicating", "PrimaryDatacenter": "dc1", "LagMs": 0} | dc2
    return [
        (problem.cause, problem.level)
        for problem in diagnose(datacenters=Datacenters(federation, {"dc2": status})).problems
    ]


@pytest.mark.parametrize(("lag_ms", "is_problem"), [(0, False), (30_000, False), (30_001, True), (None, True)])
def test_lag_is_a_problem_of_the_secondary_and_its_primary(lag_ms: int | None, is_problem: bool) -> None:
    expected = [("replication-lag", DEGRADED)] if is_problem else []
    assert problems("dc2", "dc1", LagMs=lag_ms) == problems("dc1", "dc2", LagMs=lag_ms) == expected
    assert problems("dc3", "dc2", LagMs=lag_ms) == []


@pytest.mark.parametrize("lag_ms", [5000, None])
def test_promotion_is_offered_to_a_failing_secondary_that_has_a_copy(lag_ms: int | None) -> None:
    federation: Any = {"Datacenter": "dc2", "Links": [LINK | {"Datacenter": "dc1"}], "JoinError": ""}
    status: Any = {"State": "failing", "PrimaryDatacenter": "dc1", "LagMs": lag_ms, "LastErrorMessage": "no leader"}
    (problem,) = diagnose(datacenters=Datacenters(federation, {"dc2": status})).problems
    assert ("federation promote -datacenter dc2" in problem.remedy) == (lag_ms is not None)


@pytest.mark.parametrize("state", ["replicating", "primary"])
def test_discarded_changes_are_a_problem_in_every_datacenter(state: str) -> None:
    for own, other in (("dc2", "dc1"), ("dc1", "dc2"), ("dc3", "dc2")):
        assert problems(own, other, State=state, DiscardedChanges=1, Epoch=1) == [("changes-discarded", DEGRADED)]
        assert problems(own, other, State=state, DiscardedChanges=1, Epoch=0) == [("changes-discarded", WARNING)]
        assert problems(own, other, State=state, DiscardedChanges=0) == []


def test_a_failing_join_is_only_a_warning_while_the_links_work() -> None:
    assert problems("dc2", "dc1", "10.1.0.11: connection refused") == [("wan-join", WARNING)]


@pytest.mark.parametrize(
    ("down", "known_leader", "level"),
    [(1, True, WARNING), (1, False, WARNING), (2, True, WARNING), (2, False, STOPPED)],
)
def test_unreachable_servers_are_a_problem_once_the_quorum_is_lost(down: int, known_leader: bool, level: int) -> None:
    servers = [{"Name": f"s{n}", "Address": "192.0.2.1", "State": "down" if n < down else "up"} for n in range(3)]
    link = LINK | {"Servers": servers, "KnownLeader": known_leader}
    federation: Any = {"Datacenter": "dc1", "Links": [link], "JoinError": ""}
    assert [problem.level for problem in diagnose(datacenters=Datacenters(federation)).problems] == [level]


@pytest.mark.parametrize("dialable", [True, False])
def test_the_advice_for_a_link_that_is_down_depends_on_who_connects(dialable: bool) -> None:
    servers = [{"Name": "s1", "Address": "192.0.2.1:8300", "State": "down"}]
    link = LINK | {"State": "down", "Servers": servers, "DownForMs": 0, "LastError": ""}
    federation: Any = {"Datacenter": "dc1", "Links": [link | {"Dialable": dialable}], "JoinError": ""}
    federation["Dialable"] = True
    (problem,) = diagnose(datacenters=Datacenters(federation)).problems
    assert ("192.0.2.1:8300" in problem.remedy) == dialable
    assert ("dc2 has dialable = false, so it opens the connections" in problem.remedy) != dialable


@pytest.mark.parametrize(("primary", "level"), [("dc2", STOPPED), ("dc3", WARNING)])
def test_two_datacenters_behind_nat_are_a_problem_only_for_replication(primary: str, level: int) -> None:
    links = [LINK | {"State": "down", "Dialable": False}, LINK | {"Datacenter": "dc3"}]
    federation: Any = {"Datacenter": "dc1", "Links": links, "JoinError": "", "Dialable": False}
    status: Any = {"State": "replicating", "PrimaryDatacenter": primary, "LagMs": 0}
    (problem,) = diagnose(datacenters=Datacenters(federation, {"dc1": status})).problems
    assert (problem.cause, problem.level) == ("link-impossible", level)


def test_a_datacenter_that_does_not_know_this_one_is_not_a_network_problem() -> None:
    link: Any = LINK | {"State": "down", "DownForMs": 0, "LastError": f"s1 at 192.0.2.1:8300 {NO_LINK}"}
    link["LastErrorReason"] = NoLink.link_reason
    federation: Any = {"Datacenter": "dc3", "Links": [link], "JoinError": ""}
    (problem,) = diagnose(datacenters=Datacenters(federation)).problems
    assert "dc2 has not learned of it yet" in problem.remedy
    assert "network" not in problem.remedy
