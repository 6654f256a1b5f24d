"""Instances for a diagnosis, and what it finds about them."""

from collections.abc import Iterable
from typing import Any

from node.observability.diagnosis import why
from node.observability.diagnosis.findings import Problem, Reason
from node.observability.diagnosis.instances import InstanceStatus
from node.observability.diagnosis.path import Path
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.rows.catalog import (
    CRITICAL,
    KIND_CONNECT_PROXY,
    SERF_HEALTH,
    Check,
    InstanceHealth,
    Node,
    ServiceInstance,
    ServiceProxy,
)
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes


def app(service: str, node: str = "n1", output: str = "", silent: bool = False, port: int = 80) -> InstanceHealth:
    """An instance; ``output``: what its critical check says."""
    id = f"{service}-1"
    checks = [Check(node, "http", "http", CRITICAL, output=output, service_id=id)] if output else []
    if silent:
        checks.append(Check(node, SERF_HEALTH, status=CRITICAL, output="no heartbeat"))
    return InstanceHealth(
        Node(node, address="10.0.0.1"), ServiceInstance(node, id, service, port=port), tuple(checks)
    )


def sidecar(service: str, node: str = "n1", output: str = "") -> InstanceHealth:
    """Its sidecar."""
    id, proxy = f"{service}-1-proxy", ServiceProxy(service, f"{service}-1")
    row = ServiceInstance(node, id, f"{service}-proxy", kind=KIND_CONNECT_PROXY, proxy=proxy)
    checks = (Check(node, "stream", "stream", CRITICAL, output=output, service_id=id),) if output else ()
    return InstanceHealth(Node(node, address="10.0.0.1"), row, checks)


def unavailable(source: str, destination: str, refusals: float) -> dict[str, Any]:
    """A pair whose calls the caller's sidecar could send to no instance."""
    why = {"Reason": "unavailable", "IntentionID": "", "Text": f"service {destination} has no healthy instance"}
    return meshes.refused(source, destination, refusals) | {"RefusedBy": why}


def found(
    pairs: Iterable[dict[str, Any]] = (), instances: Iterable[InstanceHealth] = (), **more: Any
) -> list[Problem]:
    """Return what is wrong in a mesh."""
    return diagnose(more.pop("traffic", None) or meshes.traffic(list(pairs)), instances, **more).problems


WEB, API = InstanceStatus("web-1", "n1"), InstanceStatus("api-1", "n2", probe=ProbeResult(address="10.0.0.2:20000"))


def explain(path: Path, **evidence: Any) -> Reason:
    return why.explain(diagnose(**evidence), path).reason
