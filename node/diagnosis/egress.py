"""Diagnoses the connections that sidecars in transparent mode have blocked."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from node.mesh.egress import ExternalServices, Row, destination_of
from node.mesh.merge import time_text
from node.mesh.older import Entries
from node.mesh.problems import RECENT_S, REFUSED, Problem, join_names
from raftstate.model.transparent import BLOCK_REASONS, LOCAL_HOST, MESH_ONLY, NO_UPSTREAM, UNKNOWN_ADDRESS

UNVERIFIED_S = 60.0
"""How long a blocked connection is reported if the entries do not show whether it would still be blocked."""
_REMEDIES = {
    MESH_ONLY: "to allow them, define an external service for each destination; see docs/tasks/egress-control.md",
    LOCAL_HOST: "if the app has its own network namespace, list the port in the sidecar's -pass flag; with "
    "redirect-traffic, call a service's virtual address instead of the sidecar's or the agent's port",
    UNKNOWN_ADDRESS: "start the service's sidecar, or grant the token of {source} service:read on it",
    NO_UPSTREAM: "check that the agent of {source} is running and can reach a server",
}


def blocked_egress(traffic: Mapping[str, Any], entries: Entries, now: float) -> Iterator[Problem]:
    """Yield a problem for each service and reason with recently blocked connections."""
    rows = [row for row in traffic.get("Egress", ()) if row["LastBlocked"] > time_text(max(1.0, now - RECENT_S))]
    external = ExternalServices(entries) if rows else None
    grouped: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        if external is not None and _is_still_blocked(row, external, now):
            grouped.setdefault((row["Source"], row["BlockedBy"]), []).append(destination_of(row))
    for (source, reason), destinations in grouped.items():
        text = f"connections from {source} to {join_names(destinations)} were blocked: {BLOCK_REASONS[reason]}"
        remedy = _REMEDIES[reason].format(source=shlex.quote(source))
        yield Problem("egress", REFUSED, text, remedy, source=source)


def _is_still_blocked(row: Row, external: ExternalServices, now: float) -> bool:
    if row["BlockedBy"] != MESH_ONLY:
        return row["BlockedBy"] in _REMEDIES and row["LastBlocked"] > time_text(now - UNVERIFIED_S)
    return external.mesh_only and not external.gateways_of(external.service_of(row))
