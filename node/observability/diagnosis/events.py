"""``Events`` of the mesh status: the current findings, and the past ones that the history shows. Pure."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from node.backend.protocol import history_rpcs as h
from node.observability.diagnosis.catalog.canaries import CANARY_PAUSED, CANARY_ROLLED_BACK, CANARY_RUNNING
from node.observability.diagnosis.catalog.cluster import AGENT_DOWN
from node.observability.diagnosis.catalog.instances import CHECK_FAILING
from node.observability.diagnosis.findings import FindingEvent, Problem
from node.observability.traffic.merge import time_text
from raftstate.model.rows.canary import PAUSED, ROLLED_BACK, RUNNING
from raftstate.model.rows.catalog import CRITICAL
from raftstate.model.values.times import parse_time

SELECTOR = h.Selector(kinds=(h.CHECK, h.CANARY))
_CODES = {CRITICAL: CHECK_FAILING, RUNNING: CANARY_RUNNING, PAUSED: CANARY_PAUSED, ROLLED_BACK: CANARY_ROLLED_BACK}


def finding_events(findings: Iterable[Problem], entries: Sequence[h.Entry], now: float) -> list[FindingEvent]:
    """Return the events: those that last first, then the latest. ``entries`` has the newest first."""
    lasting: dict[str, FindingEvent] = {}
    events = []
    for entry in reversed(entries):
        at = time_text(parse_time(entry.time))
        for change in entry.changes:
            if change.action == h.UPDATED:  # a check's settings, and not its status
                continue
            if (event := lasting.pop(change.object, None)) is not None:
                events.append(replace(event, last_seen=at, ended=at))
            if change.action in _CODES:
                lasting[change.object] = FindingEvent(_problem(change), at, at, at)
    starts = {_key(event.finding): event.began for event in reversed(lasting.values())}
    for finding in findings:
        began = starts.get(_key(finding), "")
        events.append(FindingEvent(finding, began, began or time_text(now), time_text(now)))
    return sorted(events, key=lambda event: (not event.ended, event.began), reverse=True)


def _key(finding: Problem) -> tuple[str, str]:
    return finding.code, finding.service or finding.node


def _problem(change: h.RowChange) -> Problem:
    code = AGENT_DOWN if change.name.endswith("/serfHealth") else _CODES[change.action]
    return Problem(
        code.cause,
        int(code.severity),
        ": ".join(filter(None, (f"{change.object} was {change.action}", change.detail))),
        service=change.services[-1] if change.instance or change.kind == h.CANARY else "",
        node=change.node,
        code=code.id,
        severity=code.severity.label,
    )
