"""Time-limited fault injection and request mirroring.

Faults test how callers handle failures. Mirrored requests test how another service would respond.
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from raftstate.model.proxy.plan import Match
from raftstate.model.values.durations import format_duration
from raftstate.model.values.times import format_time
from raftstate.model.wire import Wire

RESET = "reset"
BLACKHOLE = "blackhole"
RESET_MARKER = "reset on purpose, by request-tests"
"""The text of an injected reset. Callers of any release report it, and diagnosis recognizes it: never change it."""


class Fault(Wire, frozen=True, omit_defaults=True):
    """An injected fault: a delay, an error response, or a delay followed by an error response."""

    percent: float
    """The percentage of matching requests that are affected."""
    delay_s: float = 0.0
    status: int = 0
    """0 forwards the request to the application."""
    callers: tuple[str, ...] = ()
    """The calling services that are affected; empty means all."""
    match: Match = Match()

    @property
    def description(self) -> str:
        """A description of the fault for messages."""
        callers = f" from {', '.join(self.callers)}" if self.callers else ""
        effects = [f"are delayed by {format_duration(self.delay_s)}"] if self.delay_s else []
        effects += [f"get a {self.status}"] if self.status else []
        return f"{self.percent:g} % of the requests{callers}{self.match.path_phrase} {' and '.join(effects)}"


class ConnectionFault(Wire, frozen=True, omit_defaults=True):
    """A fault of open and new connections, of any protocol: a delay, or an action."""

    delay_s: float = 0.0
    action: str = ""
    """`RESET` or `BLACKHOLE`."""
    callers: tuple[str, ...] = ()
    """The calling services or instances that are affected; empty means all."""
    instances: tuple[str, ...] = ()
    """The called instances that are affected; empty means all."""

    def affects_caller(self, service: str, instance: str) -> bool:
        """Whether it applies to connections from this instance."""
        return not self.callers or service in self.callers or instance in self.callers

    def affects_instance(self, instance: str) -> bool:
        """Whether it applies to connections to this instance."""
        return not self.instances or instance in self.instances

    @property
    def description(self) -> str:
        """A description of the fault for messages."""
        callers = f" from {', '.join(self.callers)}" if self.callers else ""
        instances = f" to {', '.join(self.instances)}" if self.instances else ""
        effects = {RESET: "are reset", BLACKHOLE: "are black-holed"}
        effect = effects.get(self.action) or f"are delayed by {format_duration(self.delay_s)}"
        return f"connections{callers}{instances} {effect}"


class Mirror(Wire, frozen=True, omit_defaults=True):
    """Mirrors requests to another service, whose responses are discarded."""

    service: str
    percent: float
    """The percentage of matching requests that are mirrored."""
    match: Match = Match()

    @property
    def description(self) -> str:
        """A description of the mirror for messages."""
        return f"{self.percent:g} % of the requests{self.match.path_phrase} are mirrored to {self.service}"


class MirrorCounts(Wire, frozen=True, omit_defaults=True):
    """The results of the requests mirrored to one service."""

    service: str
    same_status: int = msgspec.field(default=0, name="Same")
    """Mirrored requests that got the same status as the original."""
    other_status: int = msgspec.field(default=0, name="Other")
    """Mirrored requests that got a different status."""
    last_difference: str = msgspec.field(default="", name="Differed")
    """The most recent difference, with both statuses."""
    no_response: int = msgspec.field(default=0, name="Lost")
    """Mirrored requests that got no response."""
    skipped: int = msgspec.field(default=0, name="LeftOut")
    """Requests that were not mirrored, because the body was too large or too many were in flight."""
    request_s: float = 0.0
    """Total duration of the original requests whose mirrored request got a response."""
    mirror_s: float = msgspec.field(default=0.0, name="CopyS")
    """Total duration of those mirrored requests."""

    def __add__(self, other: MirrorCounts) -> MirrorCounts:
        """Return the sum of both; ``other`` is the newer one."""
        counter_names = ("same_status", "other_status", "no_response", "skipped", "request_s", "mirror_s")
        changes: dict[str, Any] = {name: getattr(self, name) + getattr(other, name) for name in counter_names}
        return MirrorCounts(self.service, last_difference=other.last_difference or self.last_difference, **changes)

    @property
    def description(self) -> str:
        """A one-sentence summary of the comparison."""
        responses = self.same_status + self.other_status
        if not responses:
            return f"{self.service} has not responded to a mirrored request yet" + (
                f"; {self.no_response} got no response" if self.no_response else ""
            )
        times = f"{1000 * self.mirror_s / responses:.1f} ms (originals: {1000 * self.request_s / responses:.1f} ms)"
        text = (
            f"{self.service} responded to {responses} mirrored requests, "
            f"{100 * self.same_status / responses:.0f} % with the same status"
        )
        text += f" (last difference: {self.last_difference})" if self.last_difference else ""
        return f"{text}, in an average of {times}" + (
            f"; {self.no_response} got no response" if self.no_response else ""
        )


def merged_mirror_counts(parts: Iterable[MirrorCounts]) -> tuple[MirrorCounts, ...]:
    """Merge the counts of several workers or instances into one per service."""
    by_service: dict[str, MirrorCounts] = {}
    for part in parts:
        by_service[part.service] = by_service.get(part.service, MirrorCounts(part.service)) + part
    return tuple(by_service.values())


class RequestTests(Wire, frozen=True, omit_defaults=True):
    """The faults and mirrors of one configuration entry."""

    display_name: str = msgspec.field(name="Named")
    """The entry's display name, such as ``request-tests 'api'``."""
    until: float
    """When it expires, in seconds since the epoch."""
    faults: tuple[Fault, ...] = ()
    mirrors: tuple[Mirror, ...] = ()
    name: str = ""
    """The entry's name."""
    connections: tuple[ConnectionFault, ...] = ()

    def description(self, now: float) -> str:
        """Describe the active faults and mirrors in a sentence; empty once they have expired."""
        parts: list[Fault | ConnectionFault | Mirror] = [*self.faults, *self.connections, *self.mirrors]
        if now >= self.until or not parts:
            return ""
        active = "; ".join(part.description for part in parts)
        return f"{active} until {format_time(self.until)}, as configured by {self.display_name}"
