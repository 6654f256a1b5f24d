"""``request-tests``: time-limited fault injection and mirroring for a service's requests. A Lictor extension.

``Until`` is stored as a timestamp. If the user gives a duration, it is added to the time of the write.
"""

from typing import Any, override

from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.kinds.service_router import RequestSelector
from raftstate.entries.schema import Duration, Entry, Problems, Schema
from raftstate.model.proxy.request_tests import BLACKHOLE, RESET, ConnectionFault, Fault, Mirror, RequestTests
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.values.times import format_time, parse_time

PARTS_MAX = 32
DELAY_S_MAX = 300.0
DURATION_S_MAX = 30 * 86_400.0
_UNTIL_FORMAT = "a time such as 2030-01-31T18:00:00Z, or a duration such as 30m or 48h"


class FaultSchema(RequestSelector, frozen=True):
    """One fault injection rule: an item of ``Faults``."""

    percent: float = 100.0
    delay: Duration = 0
    status: int = 0
    callers: tuple[str, ...] = ()

    @override
    def input_problems(self) -> Problems:
        yield from _percent_problems(self.percent)
        if parse_duration_s(self.delay) > DELAY_S_MAX:
            yield "Delay", f"{self.delay!r} is more than 5 minutes"
        if self.status and not 400 <= self.status <= 599:
            yield "Status", f"{self.status} is not an error status: use 400 to 599"
        if not self.status and not parse_duration_s(self.delay):
            yield "", "needs a Delay, a Status or both"


class ConnectionFaultSchema(Schema, frozen=True):
    """One fault of whole connections: an item of ``Connections``."""

    delay: Duration = 0
    action: str = ""
    callers: tuple[str, ...] = ()
    instances: tuple[str, ...] = ()

    @override
    def input_problems(self) -> Problems:
        if parse_duration_s(self.delay) > DELAY_S_MAX:
            yield "Delay", f"{self.delay!r} is more than 5 minutes"
        if self.action not in ("", RESET, BLACKHOLE):
            yield "Action", f"{self.action[:80]!r} is not {RESET} or {BLACKHOLE}"
        if bool(self.action) == bool(parse_duration_s(self.delay)):
            yield "", "needs either a Delay or an Action"


class MirrorSchema(RequestSelector, frozen=True):
    """One request mirroring rule: an item of ``Mirrors``."""

    service: str = ""
    percent: float = 100.0

    @override
    def input_problems(self) -> Problems:
        if not self.service or self.service == "*":
            yield "Service", "must name the service that receives the mirrored requests"
        yield from _percent_problems(self.percent)


class TestsEntry(Entry, frozen=True):
    """The schema of a ``request-tests`` entry, which configures fault injection and mirroring."""

    until: str = ""
    faults: tuple[FaultSchema, ...] = ()
    mirrors: tuple[MirrorSchema, ...] = ()
    connections: tuple[ConnectionFaultSchema, ...] = ()

    @override
    def input_problems(self) -> Problems:
        try:
            duration_s = _parse_until(self.until, 0.0) if self.until else 0.0
        except ValueError:
            yield "Until", f"{self.until[:80]!r} is not {_UNTIL_FORMAT}"
            return
        if not self.until or (duration_s <= 0 and "T" not in self.until):
            yield "Until", f"must specify when the entry expires: {_UNTIL_FORMAT}"
        if not (self.faults or self.mirrors or self.connections):
            yield "", "needs Connections, Faults or Mirrors: to stop them all, delete the entry"
        for field, parts in (("Faults", self.faults), ("Mirrors", self.mirrors), ("Connections", self.connections)):
            if len(parts) > PARTS_MAX:
                yield field, f"has {len(parts)} items; the maximum is {PARTS_MAX}"


def _percent_problems(percent: float) -> Problems:
    if not 0 < percent <= 100:
        yield "Percent", f"{percent:g} must be greater than 0 and at most 100"


def tests_of(name: str, entry: TestsEntry) -> RequestTests:
    """Return an entry's faults and mirrors in the form that sidecars receive."""
    faults = (
        Fault(fault.percent, parse_duration_s(fault.delay), fault.status, fault.callers, fault.http)
        for fault in entry.faults
    )
    try:
        until = parse_time(entry.until)
    except ValueError:
        until = 0.0  # validation rejects this on write
    mirrors = (Mirror(mirror.service, mirror.percent, mirror.http) for mirror in entry.mirrors)
    connections = tuple(
        ConnectionFault(parse_duration_s(item.delay), item.action, item.callers, item.instances)
        for item in entry.connections
    )
    return RequestTests(f"request-tests {name!r}", until, tuple(faults), tuple(mirrors), name, connections)


def with_absolute_until(entry: dict[str, Any], now: float) -> dict[str, Any]:
    """Return a validated entry with ``Until`` as an absolute time. ``now`` is in seconds since the epoch.

    Raises ValueError.
    """
    until = _parse_until(str(entry["Until"]), now)
    if until > now + DURATION_S_MAX:
        raise ValueError(f"{REQUEST_TESTS.name}: Until: {entry['Until']} is more than 30 days away")
    return {**entry, "Until": format_time(until)}


def _parse_until(text: str, now: float) -> float:
    """Parse a time, or a duration from ``now``, into seconds since the epoch. Raises ValueError."""
    try:
        return parse_time(text)
    except ValueError:
        return now + parse_duration_s(text)


REQUEST_TESTS = Kind(
    "request-tests",
    TestsEntry,
    read="service",
    write="service",
    level=1,
    destination_fields=("Mirrors.Service",),
    needs_http="faults and mirrors apply only to HTTP requests",
    reserved_names={"*": "must name one service"},
    editor=EditorHelp(
        label="Request tests",
        description="Injects faults into a service's requests, or mirrors them to another service, until a set time.",
        fields={
            "Until": "a time such as 2030-01-31T18:00:00Z, or a duration such as 30m",
            "Faults": "the Percent of requests to affect, and the Delay or Status to inject",
            "Mirrors": "the Service to which Percent of the requests are mirrored; responses are compared",
            "Connections": "for any protocol: a Delay, or the Action reset or blackhole",
            "Callers": "the calling services that a fault affects; defaults to all",
            "Match.HTTP": "PathPrefix, PathExact, PathRegex, Methods, Header: which requests are affected",
        },
        template={"Until": "30m", "Faults": [{"Percent": 10, "Delay": "2s"}]},
    ),
)
