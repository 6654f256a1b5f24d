"""The report of a small mesh with a gateway."""

from typing import Any

import msgspec

from node.observability.diagnosis.engine import Diagnosis
from raftstate.model.proxy.observations import Dependencies, FailureStreak, ProxyObservations, UpstreamState
from raftstate.model.rows.catalog import InstanceHealth, Node, ServiceInstance
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes

GATEWAY = {"Listeners": [{"Name": "web", "Port": 80, "Protocol": "http"}]}


def route(parent: str = "edge", service: str = "shop") -> dict[tuple[str, str], Any]:
    """Return the entry of a route."""
    return {("http-route", "r"): {"Parents": [{"Name": parent}], "Rules": [{"Services": [{"Name": service}]}]}}


def report(entries: Any = None, failure: FailureStreak | None = None, error: str = "", **changes: Any) -> Diagnosis:
    """Diagnose a gateway that routes to one service."""
    edge = {
        "Kind": "api-gateway",
        "Observations": msgspec.to_builtins(ProxyObservations((failure,) if failure else ())),
        "Dependencies": msgspec.to_builtins(Dependencies((UpstreamState("web", "/edge/web", error=error),))),
    }
    traffic = {
        "Pairs": [],
        "Sidecars": [meshes.sidecar("edge", "n1") | edge, meshes.sidecar("shop", "n1")],
        "Silent": [],
    }
    running = InstanceHealth(Node("n1", address="10.0.0.1"), ServiceInstance("n1", "edge", "edge"), ())
    known: dict[str, Any] = {
        "services": frozenset(("edge", "shop")),
        "instances": {"edge": [running]},
        "default_allow": True,
        "entries": {("api-gateway", "edge"): GATEWAY} | route() | (entries or {}),
    }
    return diagnose(traffic, is_complete=True, **(known | changes))
