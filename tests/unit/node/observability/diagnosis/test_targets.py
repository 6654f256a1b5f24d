"""Failed lookups, and failed connections that leave the mesh."""

from typing import Any

import msgspec
import pytest

from node.backend.protocol.reports import AgentTraffic
from node.observability.traffic.merge import traffic_of
from raftstate.model.proxy.observations import FailureStreak, ProxyObservations
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes


def streak(reason: str, target: str, sample: str = "", count: int = 30) -> FailureStreak:
    return FailureStreak(reason, destination=target, count=count, since=100.0, last=110.0, sample=sample)


def traffic(failure: FailureStreak, *pairs: meshes.Pair) -> dict[str, Any]:
    observed = msgspec.to_builtins(ProxyObservations(failing_targets=(failure,)))
    return meshes.traffic(list(pairs), [meshes.sidecar("shop") | {"Observations": observed}])


@pytest.mark.parametrize(("name", "advice"), [("apii", "did you mean api?"), ("api", "api has a healthy instance")])
def test_a_mesh_name_that_does_not_resolve_is_a_problem(name: str, advice: str) -> None:
    found = diagnose(traffic(streak("unknown-mesh-name", f"{name}.service.consul")), services=frozenset({"api"}))
    (problem,) = found.problems
    assert problem.text == f"shop keeps looking up {name}.service.consul, which does not resolve"
    assert (advice in problem.remedy, found.is_healthy) == (True, False)


def test_a_single_failure_is_no_finding() -> None:
    assert diagnose(traffic(streak("egress-failed", "db.example:5432", count=1))).problems == []


def test_a_failed_connection_explains_the_apps_errors() -> None:
    errors = meshes.pair("web", "shop", 3.0, 9.0, errors=3.0)
    (problem,) = diagnose(traffic(streak("egress-failed", "db.example:5432", "Connection refused"), errors)).problems
    assert (problem.code, problem.callers) == ("egress-failed", ("shop", "web"))
    assert "db.example:5432, outside the mesh, fail: Connection refused" in problem.text


def test_an_unknown_name_outside_the_mesh_is_a_warning_that_explains_nothing() -> None:
    errors = meshes.pair("web", "shop", 3.0, 9.0, errors=3.0)
    problems = diagnose(traffic(streak("unknown-name", "jaeger"), errors)).problems
    assert [(item.service, item.severity) for item in problems] == [("shop", "problem"), ("", "warning")]


@pytest.mark.parametrize(
    ("reason", "code", "is_healthy"),
    [("no-dns-token", "dns-token-missing", False), ("dns-token-denied", "dns-lookup-denied", True)],
)
def test_denied_lookups_are_one_finding_for_each_agent(reason: str, code: str, is_healthy: bool) -> None:
    report = AgentTraffic(denied_lookups=(streak(reason, "service web"), streak(reason, "node n2")))
    found = diagnose(traffic_of([("n1", report)], ()))
    (problem,) = found.problems
    assert (problem.code, problem.node, found.is_healthy) == (code, "n1", is_healthy)
    assert "of node n2 and service web on n1" in problem.text
