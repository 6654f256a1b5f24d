"""A finding says which fraction of the calls fails only if its streak has counted all of them."""

import time
from typing import Any

import msgspec
import pytest

from node.observability.diagnosis.rules.streaks import sustained_failures
from proxy.message import local_reply
from raftstate.model.proxy.observations import INBOUND, OUTBOUND, FailureStreak, ProxyObservations
from raftstate.model.proxy.traffic import SERVER_ERROR
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes

ENDS = [("web", OUTBOUND), ("api", INBOUND)]


def failing(service: str, direction: str, node: str = "n1") -> dict[str, Any]:
    """Return a sidecar at which half of the calls from web to api fail."""
    now = time.time()
    streak = FailureStreak(
        reason=SERVER_ERROR, origin=local_reply.APP, direction=direction, source="web", destination="api",
        status=500, count=7, attempts=14, since=now - 17, last=now, sample="GET /",
    )  # fmt: skip
    return meshes.sidecar(service, node) | {"Observations": msgspec.to_builtins(ProxyObservations((streak,)))}


def text_of(*sidecars: dict[str, Any]) -> str:
    (finding,) = sustained_failures(diagnose(meshes.traffic([], list(sidecars))).evidence)
    return finding.text


@pytest.mark.parametrize(("service", "direction"), ENDS)
def test_the_fraction_is_known_if_every_instance_reports_the_streak(service: str, direction: str) -> None:
    text = text_of(failing(service, direction), failing(service, direction, "n2"))
    assert text.startswith("50 % of the calls from web to api fail: 14 in 17 s")


@pytest.mark.parametrize(("service", "direction"), ENDS)
def test_the_calls_of_an_instance_without_failures_are_unknown(service: str, direction: str) -> None:
    text = text_of(failing(service, direction), meshes.sidecar(service, "n2"))
    assert text.startswith("calls from web to api fail: 7 in 17 s")


def test_envoy_reports_only_a_sample_of_its_successes() -> None:
    text = text_of(failing("web", OUTBOUND) | {"ReportsCalls": False})
    assert text.startswith("calls from web to api fail: 7 in 17 s")
