"""Versions of an HTTP service in the catalog, and samples of their calls."""

from typing import Any

from raftstate.model.values.latency import Histogram
from raftstate.model.values.outcomes import Outcomes
from tests.support.api.http_api import Node

HTTP = {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"}


def outcomes(calls: int, errors: int = 0, latency_ms: float = 20, client_errors: int = 0) -> Outcomes:
    return Outcomes(calls, errors, client_errors, Histogram.of([latency_ms / 1000] * calls))


def instance(version: str, **meta: str) -> dict[str, Any]:
    """Return the registration of a sidecar of ``shop``. The version ``plain`` has no metadata."""
    service = {
        "ID": version,
        "Service": "shop-sidecar-proxy",
        "Kind": "connect-proxy",
        "Port": 21000,
        "Meta": {} if version == "plain" else {"version": version, **meta},
        "Proxy": {"DestinationServiceName": "shop"},
    }
    return {"Node": version, "Address": "127.0.0.1", "Service": service}


async def deploy(node: Node, *versions: str) -> None:
    await node.put("/v1/config", HTTP)
    for version in versions:
        await node.put("/v1/catalog/register", instance(version))
