"""The diagnostics for a service behind Envoy name the right component, and advise only what works with Envoy."""

import time
from typing import Any

import msgspec
import pytest

from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.instances import instance_status
from node.observability.diagnosis.path import Path
from node.observability.diagnosis.rules.instances import cannot_call
from node.observability.diagnosis.rules.streaks import sustained_failures
from node.observability.traffic.merge import time_text
from proxy.message import local_reply
from raftstate.model.proxy.observations import APP_REGRESSION, OUTBOUND, FailureStreak, ProxyObservations
from tests.support.diagnosis.evidence import diagnose
from tests.support.diagnosis.findings import API, WEB, app, explain, found, sidecar
from tests.ui import meshes


def test_a_disconnected_envoy_is_to_be_killed_before_another_one_starts() -> None:
    reason = cannot_call(instance_status(app("api"), [sidecar("api", output="it has disconnected")]), "api")
    assert reason is not None
    assert reason.remedy.index("kill it") < reason.remedy.index("lictor connect envoy")


def rejection(status: int, pair: dict[str, Any], envoy_services: set[str]) -> Finding:
    now = time.time()
    streak = FailureStreak(
        reason=APP_REGRESSION, origin=local_reply.APP, direction=OUTBOUND, listener="api", source="web",
        destination="api", status=status, count=11, attempts=11, since=now - 4, last=now, sample="GET /items/1",
    )  # fmt: skip
    web = meshes.sidecar("web") | {"Observations": msgspec.to_builtins(ProxyObservations((streak,)))}
    envoys = [meshes.sidecar(name) | {"ReportsCalls": False} for name in envoy_services]
    (finding,) = sustained_failures(diagnose(meshes.traffic([pair], [web, *envoys])).evidence)
    return finding


def denied(age_s: float = 0.0) -> dict[str, Any]:
    return meshes.refused("web", "api", 3.0) | {"LastRefusal": time_text(time.time() - age_s)}


def test_a_403_is_attributed_to_the_envoy_that_reports_denials() -> None:
    problem = rejection(403, denied(), {"api"})
    assert problem.cause == "denied"
    assert "application" not in problem.text
    assert problem.remedy.endswith("lictor intentions match api")


@pytest.mark.parametrize(("status", "age_s"), [(401, 0.0), (403, 60.0)])
def test_other_rejections_may_come_from_envoy_or_the_application(status: int, age_s: float) -> None:
    assert "by the application or its Envoy sidecar" in rejection(status, denied(age_s), {"api"}).text
    assert "by the application, although" in rejection(status, denied(age_s), set()).text


@pytest.mark.parametrize("uses_envoy", [False, True])
def test_why_advises_tap_only_without_envoy(uses_envoy: bool) -> None:
    api = meshes.sidecar("api") | {"ReportsCalls": not uses_envoy}
    traffic = meshes.traffic([meshes.pair("web", "api", 10.0, errors=5.0)], [api])
    remedy = explain(Path("web", "api", callers=(WEB,), callees=(API,)), traffic=traffic).remedy
    assert ("lictor tap" in remedy, "is running" in remedy) == (not uses_envoy, uses_envoy)


def test_tap_is_not_advised_for_an_ejected_instance_behind_envoy() -> None:
    ejected = {"Service": "api", "Instance": "api-2", "Reason": "failed", "Until": time_text(time.time() + 30)}
    sidecars = [meshes.sidecar("web") | {"LeftOut": [ejected]}, meshes.sidecar("api") | {"ReportsCalls": False}]
    (problem,) = found(traffic=meshes.traffic([], sidecars))
    assert problem.cause == "left-out"
    assert "lictor tap" not in problem.remedy
