"""Finds sidecars that their callers cannot reach, for example because a firewall drops packets.

Calls to such a sidecar hang for a long time before they fail, and the sidecar never sees them. A path is
therefore probed when its calls have stopped arriving.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime

from node.diagnosis.evidence import Evidence, ProxyState
from node.diagnosis.failover import DEPENDS_ON_FAILOVER, has_failover
from node.diagnosis.objects import SERVICE, object_id
from node.diagnosis.problems import DEGRADED, INFO, STOPPED, Problem
from raftstate.model.sidecar import PROBE_TARGETS_MAX
from raftstate.model.wording import join_names

IDLE_S_MIN, IDLE_S_MAX = 4.0, 60.0
"""A source and destination are probed if the time since their last call is in this range."""
PATHS_MAX = 16


def stalled_paths(evidence: Evidence) -> list[tuple[ProxyState, Sequence[ProxyState]]]:
    """Return the callers to probe from, one per host, each with the sidecars of one destination."""
    now, silent_nodes = evidence.mesh.now, evidence.mesh.traffic["Silent"]
    idle_s = {
        (pair["Source"], pair["Destination"]): now - datetime.fromisoformat(pair["LastCall"]).timestamp()
        for pair in evidence.mesh.traffic["Pairs"]
        if pair["LastCall"]
    }
    failing_pairs = dict.fromkeys(
        (streak.source, streak.destination)
        for proxy in evidence.proxies
        for streak in (proxy.observations.failures if proxy.observations is not None else ())
        if streak.destination and not 0 < streak.status < 500
    )
    recent_pairs = sorted((pair for pair, seconds in idle_s.items() if seconds < IDLE_S_MAX), key=idle_s.__getitem__)

    def running(service: str) -> list[ProxyState]:
        return [proxy for proxy in evidence.proxies_of(service) if proxy.ready and proxy.node not in silent_nodes]

    paths: list[tuple[ProxyState, Sequence[ProxyState]]] = []
    for source, destination in failing_pairs | dict.fromkeys(recent_pairs):
        if idle_s.get((source, destination), IDLE_S_MIN) >= IDLE_S_MIN and (callees := running(destination)):
            callers = {proxy.node: proxy for proxy in running(source)}
            paths += [(caller, callees[:PROBE_TARGETS_MAX]) for caller in callers.values()]
        if len(paths) >= PATHS_MAX:
            break
    return paths[:PATHS_MAX]


def unreachable(evidence: Evidence, known: Sequence[Problem]) -> Iterator[Problem]:
    """Yield a problem for each service whose sidecars a probe did not reach, unless ``known`` already explains it."""
    stopped_services = {problem.service for problem in known if problem.level == STOPPED}
    nodes_down = {problem.node for problem in known if problem.level < INFO and not problem.service}
    timed_out = [probe for probe in evidence.path_probes if probe.result.cause == "timeout"]
    for service in sorted({probe.callee.service for probe in timed_out} - stopped_services):
        probes = [
            probe for probe in timed_out if probe.callee.service == service and probe.callee.node not in nodes_down
        ]
        if not probes:
            continue
        first, callers = probes[0], sorted({probe.caller.service for probe in probes})
        callees = sorted({probe.callee.display_name for probe in probes})
        text = (
            f"calls from {join_names(callers)} cannot reach the sidecar of {join_names(callees)}: "
            f"{first.result.text} from {first.result.address}"
        )
        remedy = f"allow traffic from {first.caller.node} to {first.result.address}, and check that its host is up"
        level = STOPPED if len(callees) == len(evidence.proxies_of(service)) else DEGRADED
        if level == STOPPED and has_failover(service, evidence.entries):
            text += f". {DEPENDS_ON_FAILOVER}"
        yield Problem(
            "port", level, text, remedy, service, callers=tuple(callers), object=object_id(SERVICE, service)
        )
