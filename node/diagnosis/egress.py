"""Diagnoses the connections that sidecars in transparent mode have blocked, and ambiguous destinations."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from node.diagnosis.problems import INFO, RECENT_S, REFUSED, Problem
from node.traffic.egress import ExternalServices, Row, destination_of
from node.traffic.merge import time_text
from node.traffic.older import Entries
from raftstate.model.transparent import BLOCK_REASONS, LOCAL_HOST, MESH_ONLY, NO_UPSTREAM, UNKNOWN_ADDRESS, UNREADABLE
from raftstate.model.wording import join_names

UNVERIFIED_S = 60.0
"""How long a blocked connection is reported if the entries do not show whether it would still be blocked."""
_REMEDIES = {
    MESH_ONLY: "to allow them, define an external service for each destination; see docs/tasks/egress-control.md",
    LOCAL_HOST: "if the app has its own network namespace, list the port in the sidecar's -pass flag (the agent's "
    "port only if ACLs are enabled, or the app can rewrite its own intentions); with "
    "redirect-traffic, call a service's virtual address instead of the sidecar's or the agent's port",
    UNREADABLE: "to allow them, add an intention, and add this to the policy of the token of {source}: {rules}",
    UNKNOWN_ADDRESS: "start the service's sidecar, or grant the token of {source} service:read on it",
    NO_UPSTREAM: "check that the agent of {source} is running and can reach a server",
}


def blocked_egress(traffic: Mapping[str, Any], entries: Entries, now: float) -> Iterator[Problem]:
    """Yield a problem for each service and reason with recently blocked connections."""
    rows = [row for row in traffic.get("Egress", ()) if row["LastBlocked"] > time_text(max(1.0, now - RECENT_S))]
    external = ExternalServices(entries) if rows else None
    grouped: dict[tuple[str, str], list[Row]] = {}
    for row in rows:
        if external is not None and _is_still_blocked(row, external, now):
            grouped.setdefault((row["Source"], row["BlockedBy"]), []).append(row)
    for (source, reason), blocked in grouped.items():
        destinations = [destination_of(row) for row in blocked]
        rules = " ".join(sorted({_read_rule(row, external.service_of(row) if external else None) for row in blocked}))
        text = f"connections from {source} to {join_names(destinations)} were blocked: {BLOCK_REASONS[reason]}"
        remedy = _REMEDIES[reason].format(source=shlex.quote(source), rules=rules)
        yield Problem("egress", REFUSED, text, remedy, source=source)


def _read_rule(row: Row, service: str | None) -> str:
    """Return the missing ACL rule. The service of an instance's address is not known here."""
    if service:
        return f'service "{service}" {{ policy = "read" }}'
    return f"(read access to the service that has an instance at {destination_of(row)})"


def duplicate_destinations(entries: Entries) -> Iterator[Problem]:
    """Yield a warning for each host and port that several external services claim."""
    claims: dict[tuple[str, int], dict[str, None]] = {}
    for service in ExternalServices(entries).services:
        for host in service.hosts:
            claims.setdefault((host, service.port), {})[service.name] = None
    for (host, port), names in claims.items():
        if len(names) > 1:
            text = (
                f"{join_names(names)} {'both' if len(names) == 2 else 'all'} have the Destination "
                f"{destination_of({'Host': host, 'Port': port})}. A transparent proxy uses the first of them that is "
                "linked to a gateway and that its ACL token may read, and the others' intentions do not apply"
            )
            yield Problem("egress", INFO, text, "keep the address in one service-defaults entry", next(iter(names)))


def _is_still_blocked(row: Row, external: ExternalServices, now: float) -> bool:
    if row["BlockedBy"] != MESH_ONLY:
        return row["BlockedBy"] in _REMEDIES and row["LastBlocked"] > time_text(now - UNVERIFIED_S)
    return external.mesh_only and not external.gateways_of(external.service_of(row))
