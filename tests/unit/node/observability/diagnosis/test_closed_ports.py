"""A port that was closed under traffic is a problem until its clients have moved."""

import msgspec
import pytest

from node.observability.diagnosis.catalog.configuration import LISTENER_NOT_LISTENING, PORT_MOVED
from node.observability.diagnosis.engine import trace
from node.observability.diagnosis.findings import Problem
from raftstate.model.proxy.observations import ClosedPort, ProxyObservations
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes

MOVED = ClosedPort("web", 8443, 8444, had_traffic=True)


def problems(*by_instance: ClosedPort) -> list[Problem]:
    """Return the port problems of a gateway that listens on 8444, and whose instances report one closed port each."""
    sidecars = [
        meshes.sidecar("edge", f"n{number}")
        | {"Kind": "api-gateway", "Observations": msgspec.to_builtins(ProxyObservations(closed_ports=(closed,)))}
        for number, closed in enumerate(by_instance)
    ]
    entries = {("api-gateway", "edge"): {"Listeners": [{"Name": "web", "Port": 8444, "Protocol": "http"}]}}
    report = diagnose({"Sidecars": sidecars}, entries=entries, is_complete=True)
    return [problem for problem in report.problems if problem.cause == "port"]


@pytest.mark.parametrize(
    ("closed", "words"),
    [(MOVED, "moved from port 8443 to 8444"), (ClosedPort("web", 8443, 0, True), "was removed while")],
)
def test_a_closed_port_is_reported_once_for_all_instances(closed: ClosedPort, words: str) -> None:
    (problem,) = problems(closed, closed)
    assert problem.object == "listener/edge/web"
    assert f"listener web of the gateway edge {words}" in problem.text


def test_an_idle_port_or_one_that_is_still_declared_is_not_reported() -> None:
    assert problems(ClosedPort("web", 8443, 8444)) == []
    assert problems(ClosedPort("web", 8444, 0, had_traffic=True)) == []


def test_a_client_at_any_instance_ends_the_problem() -> None:
    assert problems(MOVED, ClosedPort("web", 8443, 8444, new_port_used=True)) == []


def test_a_port_that_was_closed_a_while_ago_is_a_warning() -> None:
    past = ClosedPort("web", 8443, 0, had_traffic=True, is_past=True)
    assert [problem.severity for problem in (*problems(MOVED), *problems(past))] == ["problem", "warning"]


def test_a_new_port_that_cannot_be_opened_explains_why_no_client_uses_it() -> None:
    listener = {"service": "edge", "gateway": "edge", "listener": "web", "object": "listener/edge/web"}
    moved = PORT_MOVED(port=8443, new_port=8444, **listener)
    unbound = LISTENER_NOT_LISTENING(port=8444, node="n1", error="address in use", **listener)
    assert trace([moved, unbound])[moved].root is unbound
