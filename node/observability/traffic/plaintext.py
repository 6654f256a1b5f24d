"""The permissive services in the mesh's traffic, and who still calls them in plaintext. Pure."""

from collections.abc import Mapping
from typing import Any

import msgspec

from raftstate.model.proxy.permissive import PlaintextReport, merged_callers


def permissive_services(traffic: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return ``Service``, ``Callers`` and ``Notes`` for each permissive service in ``/v1/mesh/traffic``."""
    reports: dict[str, list[tuple[str, PlaintextReport]]] = {}
    for sidecar in traffic["Sidecars"]:
        if report := sidecar.get("Plaintext"):
            row = sidecar["Instance"], msgspec.convert(report, PlaintextReport)
            reports.setdefault(sidecar["Service"], []).append(row)
    return [
        {
            "Service": service,
            "Callers": list(msgspec.to_builtins(merged_callers(item for _, part in parts for item in part.callers))),
            "Notes": [f"{instance}: {part.note}" for instance, part in parts if part.note],
        }
        for service, parts in sorted(reports.items())
    ]
