"""The rules for overloaded servers."""

from collections.abc import Iterable, Iterator

from node.backend.overload.callers import cost_s
from node.backend.protocol.load_rpcs import HISTORY_S, CallerLoad
from node.observability.diagnosis.catalog import load as codes
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import duration, rule

LEADER_CHANGES_MAX = 3
"""A rolling restart of three servers may cause this many."""
STALLS_MAX = 2
STALLED_S_MAX = 5.0
SUSPECT_COST_S = 2.0
"""A cheaper caller cannot be the cause of an overload."""
MEAN_WAIT_S_MAX = 1.0
THROTTLED_CALLERS_MAX = 3


@rule
def elections(evidence: Evidence) -> Iterator[Finding]:
    """Repeated leader changes."""
    count = max((server.leader_changes for server in evidence.load.servers), default=0)
    if count > LEADER_CHANGES_MAX:
        servers = {server.node for server in evidence.load.servers}
        suspect = _suspect(caller for caller in evidence.load.callers if caller.served_by in servers)
        yield codes.FREQUENT_ELECTIONS(count=count, duration=duration(HISTORY_S), suspect=suspect)


@rule
def stalls(evidence: Evidence) -> Iterator[Finding]:
    """Servers that repeatedly stop responding."""
    for server in evidence.load.servers:
        if server.stalls <= STALLS_MAX or server.stalled_seconds <= STALLED_S_MAX:
            continue
        suspect = _suspect(caller for caller in evidence.load.callers if caller.served_by == server.node)
        if server.stalled_cpu_seconds < server.stalled_seconds / 10:
            suspect = "It was paused, or waiting for its host"
        yield codes.SERVER_STALLS(
            node=server.node,
            count=server.stalls,
            duration=duration(HISTORY_S),
            total=duration(server.stalled_seconds),
            suspect=suspect,
        )


@rule
def throttling(evidence: Evidence) -> Iterator[Finding]:
    """Callers whose requests were rejected, or queued for long."""
    throttled = [(caller, effect) for caller in evidence.load.callers if (effect := _throttling_of(caller))]
    for caller, effect in throttled[:THROTTLED_CALLERS_MAX]:
        yield codes.CALLER_THROTTLED(
            node=caller.served_by, caller=_describe(caller), duration=duration(HISTORY_S), effect=effect
        )


def _throttling_of(caller: CallerLoad) -> str:
    if caller.rejected:
        return f"it rejected {caller.rejected} of {caller.requests} requests"
    mean_wait_s = caller.waited_seconds / max(1, caller.requests)
    if mean_wait_s > MEAN_WAIT_S_MAX and cost_s(caller) >= SUSPECT_COST_S:
        return f"its requests waited {mean_wait_s:.1f} s on average"
    return ""


def _suspect(callers: Iterable[CallerLoad]) -> str:
    caller = max(callers, key=cost_s, default=None)
    if caller is None or cost_s(caller) < SUSPECT_COST_S:
        return "No single caller has caused much load"
    return f"The costliest caller is {_describe(caller)}, at about {duration(cost_s(caller))} of CPU"


def _describe(caller: CallerLoad) -> str:
    token = f" with token {caller.accessor_id}" if caller.accessor_id else ""
    return f"{caller.query} from {caller.node}{token}"
