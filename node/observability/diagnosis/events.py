"""When each finding began and ended, as far as one node's diagnoses have seen. Pure: the time is passed in."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from node.observability.diagnosis.findings import Problem
from node.observability.traffic.merge import time_text
from raftstate.model.wire import Wire

EVENTS_MAX = 200
"""Beyond this many, the oldest events that have ended are dropped. If none has, new findings are not recorded."""
RESUME_S = 60.0
"""A finding that is seen again within this time continues its event."""


class FindingEvent(Wire, frozen=True):
    """The lifetime of a finding. Times are RFC 3339."""

    finding: Problem
    """As it was last seen at its worst severity."""
    last_absent: str
    """The last diagnosis before it began; empty if there was none."""
    began: str
    last_seen: str
    ended: str = ""
    """The first diagnosis without it; empty while it lasts."""


def _key(finding: Problem) -> tuple[str, ...]:
    """Return a finding's identity, which does not depend on its figures or its callers."""
    place = finding.service, finding.node, finding.object
    return finding.code, *place, "" if any(place) else finding.source


class EventLog:
    """The events of one datacenter."""

    def __init__(self) -> None:
        self._events: list[FindingEvent] = []
        self._diagnosed_at = ""

    def record(self, findings: Iterable[Problem], now: float, *, is_complete: bool) -> None:
        """Record a diagnosis, worst finding first. An incomplete one does not show that a finding has ended."""
        at = time_text(now)
        resumable = time_text(now - RESUME_S)
        current: dict[tuple[str, ...], Problem] = {}
        for finding in findings:
            current.setdefault(_key(finding), finding)
        for position, event in enumerate(self._events):
            if event.ended and event.last_seen < resumable:
                continue
            if (latest := current.pop(_key(event.finding), None)) is not None:
                worst = min(latest, event.finding, key=lambda item: item.level)
                self._events[position] = replace(event, finding=worst, last_seen=at, ended="")
            elif is_complete and not event.ended:
                self._events[position] = replace(event, ended=at)
        for finding in current.values():
            if len(self._events) >= EVENTS_MAX:
                if (oldest := next((event for event in self._events if event.ended), None)) is None:
                    break
                self._events.remove(oldest)
            self._events.append(FindingEvent(finding, self._diagnosed_at, at, at))
        self._diagnosed_at = at

    def events(self) -> list[FindingEvent]:
        """Return the events: those that last first, then the latest."""
        return sorted(self._events, key=lambda event: (not event.ended, event.began), reverse=True)
