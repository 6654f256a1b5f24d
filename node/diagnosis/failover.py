"""Recognizes calls that reached no instance of a service, and have since moved to its failover targets. Pure.

A call that a failover target serves is counted for that target, so the original pair never shows a recovery.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any

from node.diagnosis.problems import DEGRADED, Mesh, Problem
from node.diagnosis.remedies import why_remedy
from node.traffic.older import Entries
from node.traffic.pairs import (
    RECOVERY_S,
    failing_per_s,
    overflow_of,
    refusal_of,
    refusals_per_s,
    rejected_share,
    seconds_since_refusals,
)
from raftstate.chain.kinds.service_resolver import SERVICE_RESOLVER, remote_references
from raftstate.model.wording import join_names

DEPENDS_ON_FAILOVER = "Until an instance is reachable, calls depend on the failover targets"


def has_failover(service: str, entries: Entries) -> bool:
    """Whether a service's resolver has failover targets."""
    return bool(entries.get((SERVICE_RESOLVER.name, service), {}).get("Failover"))


def failed_over(pair: Mapping[str, Any], mesh: Mesh) -> Problem | None:
    """Describe a pair's failed calls if a failover target is serving calls, or if the failures have stopped.

    The latter is the only evidence for TCP calls to another cluster, which no proxy here reports.
    """
    source, destination = pair["Source"], pair["Destination"]
    if not refusals_per_s(pair) or not has_failover(destination, mesh.entries):
        return None
    code, cause = refusal_of(pair)
    if code != "unavailable" or overflow_of(pair) or rejected_share(pair) < 1:
        return None
    if serving := sorted(_serving_targets(source, destination, mesh)):
        outcome = f"New calls fail over to {join_names(serving)}"
    elif (since_s := seconds_since_refusals(pair, mesh.now)) is not None:
        outcome = f"The last one failed {since_s:.0f} s ago. {DEPENDS_ON_FAILOVER}"
    else:
        return None
    text = f"calls from {source} could not reach any instance of {destination}: {cause.detail.rstrip('.')}. {outcome}"
    return Problem("unclear", DEGRADED, text, why_remedy(source, destination), destination, source)


def _serving_targets(source: str, service: str, mesh: Mesh) -> Iterator[str]:
    """Yield the service's failover targets to which calls from ``source`` currently succeed."""
    resolver = mesh.entries[SERVICE_RESOLVER.name, service]
    items = [item for policy in resolver["Failover"].values() for item in policy.get("Targets") or [policy]]
    local = (item for item in items if not (item.get("Peer") or item.get("Datacenter") or item.get("Datacenters")))
    targets = {*remote_references(resolver), *(item.get("Service") for item in local)}
    for pair in mesh.traffic["Pairs"]:
        if pair["Source"] == source and pair["Destination"] in targets and pair["LastCall"]:
            is_recent = mesh.now - datetime.fromisoformat(pair["LastCall"]).timestamp() <= RECOVERY_S
            if is_recent and not failing_per_s(pair):
                yield pair["Destination"]
