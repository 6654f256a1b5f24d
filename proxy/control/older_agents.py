"""Adapts a sidecar's reports for an agent of 0.13.0, which rejects fields that it does not know. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from raftstate.model.proxy.sidecar import Watch
from raftstate.model.proxy.traffic import CallerCounts, ObservedRequest


def compatible_counts(counts: CallerCounts, watch: Watch) -> CallerCounts:
    """Return the counts without the fields that the agent has not asked for."""
    if watch.path_patterns:
        return counts
    if counts.requests:
        counts = replace(counts, requests=tuple(map(_without_pattern, counts.requests)))
    return replace(counts, in_flight=None)


def _without_pattern(request: ObservedRequest) -> ObservedRequest:
    return ObservedRequest(request.method if request.path else "", request.path, request.last)
