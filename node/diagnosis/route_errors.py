"""Finds the gateway routes whose requests keep failing, even if most other requests to their services succeed."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence

from node.diagnosis.evidence import Evidence
from node.diagnosis.objects import object_id
from node.diagnosis.problems import DEGRADED, ERRORS_MIN, FAILING_ERROR_RATE, STOPPED, Problem
from node.diagnosis.settings import forward_auth_of
from proxy.message import local_reply
from raftstate.chain.kinds.http_route import HTTP_ROUTE
from raftstate.model.observations import INGRESS, FailureStreak


def server_errors(streaks: Iterable[FailureStreak]) -> list[FailureStreak]:
    """Return the streaks of 5xx responses at gateways, except for injected faults and malformed requests."""
    at_gateways = (item for item in streaks if item.direction == INGRESS)
    excluded = local_reply.FAULT, local_reply.MALFORMED
    return [item for item in at_gateways if item.status >= 500 and item.origin not in excluded]


def route_errors(evidence: Evidence, streaks: Sequence[FailureStreak]) -> Iterator[tuple[Problem, set[str]]]:
    """Yield a problem for each route with errors, and the services and gateways whose problems would explain it.

    The rates cover the last ten seconds, so a route counts only while its listener has a sustained streak.
    """
    by_listener: dict[tuple[str, str], set[str]] = {}
    for streak in server_errors(streaks):
        services = by_listener.setdefault((streak.source, streak.listener), {streak.source})
        services.add(streak.destination)
        if (auth := forward_auth_of(streak, evidence.entries)) is not None:
            services.add(auth[1])
    for gateway, rows in evidence.route_traffic.items():
        for row in rows:
            share = min(1.0, row.errors_per_s / row.calls_per_s) if row.calls_per_s else 0.0
            if share >= ERRORS_MIN and (related := by_listener.get((gateway, row.listener))):
                text = (
                    f"{100 * share:.0f} % of the requests to {HTTP_ROUTE.name} {row.route} at listener "
                    f"{row.listener} of the gateway {gateway} are failing"
                )
                remedy = f"watch the failing requests: lictor tap {shlex.quote(gateway)} -status 5xx"
                level = STOPPED if share >= FAILING_ERROR_RATE else DEGRADED
                route = object_id(HTTP_ROUTE.name, row.route)
                yield Problem("errors", level, text, remedy, gateway, object=route), related - {""}
