"""The record of a call, and the names of calls and faults. Pure.

In the clean runs, a call has failed if it gets no reply, HTTP 403 or 5xx, or an error of the same kind in another
protocol. A 404 or a violated constraint is an answer. The relay cannot tell a success from an error in an unknown
protocol, so such replies make an exploration incomplete. The setup of a PostgreSQL or Redis connection gets no
faults other than ``down``, and appears as ``connect`` if it fails.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple, override

from pytest_lictor.explore.effects import Codes, Effect, Kind, codes_of

_INJECTION = re.compile(r"(\S+?) *-> *([^\s,]+?)(?:, *((?:(?! #).)+?)(?: +#([1-9][0-9]*))?)? *: *([\w ]+)")
TEST = "pytest"
"""The caller of the requests that the test itself sends to an app."""


class Edge(NamedTuple):
    """A service and one of its upstreams."""

    caller: str
    upstream: str

    @override
    def __str__(self) -> str:
        return f"{self.caller} -> {self.upstream}"


class Operation(NamedTuple):
    """What a protocol knows about a request. A fault may use any of its names."""

    name: str
    """Without the values that look as if they vary, such as ``GET /items/*``."""
    finer: tuple[str, ...] = ()
    """With those values, the most exact first: ``GET /items/7``."""
    coarser: tuple[str, ...] = ()
    """With less, the most exact first. For SQL, that is the first word."""
    kinds: frozenset[Kind] = frozenset(Kind)
    """The faults that it can have."""
    codes: Codes | None = None
    """The errors that can be chosen for it."""
    is_read: bool = False
    """Whether it is known to change nothing."""

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*self.finer, self.name, *self.coarser)))


CONNECT = Operation("connect", kinds=frozenset())
"""Whatever prepares a connection for calls. It is recorded only if it fails."""


class Status(Enum):
    PENDING = auto()
    SUCCEEDED = auto()
    REJECTED = auto()
    """The upstream works, and declined this request: a 404, or a violated constraint."""
    FAILED = auto()


@dataclass(eq=False)
class RecordedCall:
    """One call. The relay completes this record when the reply arrives, which may be after the run."""

    edge: Edge
    operation: Operation
    status: Status = Status.PENDING
    result: str = "no reply yet"
    has_reply: bool = False
    has_body: bool = False
    """Whether the reply has something to cut."""
    is_understood: bool = True
    """Whether the relay can tell its reply from an error."""
    effect: Effect | None = None
    """The fault that is planned for it."""
    is_affected: bool = False
    """Whether that fault has happened."""

    @property
    def kind(self) -> Kind | None:
        return self.effect.kind if self.effect else None

    def allows(self, effect: Effect) -> bool:
        """Whether this request can have a fault, if its reply is suitable."""
        if effect.code and codes_of(effect.code) is not self.operation.codes:
            return False
        return effect.kind in self.operation.kinds

    def could_have_had(self, effect: Effect) -> bool:
        if effect.kind is Kind.LOST_REPLY and not self.has_reply and self.status is not Status.PENDING:
            return False
        if effect.kind is Kind.CUT_REPLY and not self.has_body:
            return False
        return self.allows(effect)

    def reply(self, status: Status, result: str) -> None:
        self.has_reply = True
        self.end(status, result)

    def end(self, status: Status, result: str) -> None:
        if not self.is_affected:
            self.status = status
            self.result = result

    def affect(self) -> None:
        """Record that its fault happens."""
        self.end(Status.FAILED, f"injected: {self.effect}")
        self.is_affected = True


@dataclass(frozen=True)
class CallId:
    """A call, by a name that is the same in each run. Without an operation, it stands for all calls of its edge."""

    edge: Edge
    operation: str = ""
    number: int = 1
    """It counts the calls of the edge that have this name, across replicas."""
    masked: CallId | None = field(default=None, compare=False)
    """The same call without its values, in case they vary after all."""

    @override
    def __str__(self) -> str:
        return f"{self.edge}, {self.operation} #{self.number}" if self.operation else str(self.edge)


@dataclass(frozen=True)
class Injection:
    """One fault of one call."""

    call: CallId
    effect: Effect

    @override
    def __str__(self) -> str:
        return f"{self.call}: {self.effect}"


Faults = tuple[Injection, ...]


def format_faults(faults: Iterable[Injection]) -> str:
    return "; ".join(map(str, faults))


def parse_faults(text: str) -> Faults:
    """The inverse of `format_faults`. A call without a number is the first. Raises ValueError."""
    return tuple(map(_parse_fault, re.split(r";\s+", text.strip())))


def _parse_fault(text: str) -> Injection:
    if match := _INJECTION.fullmatch(text):
        caller, upstream, operation, number, effect = match.groups()
        fault = Injection(CallId(Edge(caller, upstream), operation or "", int(number or 1)), Effect.parse(effect))
        if operation or fault.effect.kind is Kind.DOWN:
            return fault
    raise ValueError(f"{text!r} does not name a fault. Write, for example: shop -> db, COMMIT #2: lost reply")


class Selection(NamedTuple):
    """The calls of an edge that have a name with this prefix."""

    edge: Edge
    prefix: str

    @override
    def __str__(self) -> str:
        return f"{self.edge}, {self.prefix}" if self.prefix else str(self.edge)

    @classmethod
    def parse(cls, text: str) -> Selection:
        """Raises ValueError."""
        match = re.fullmatch(r"(\S+?) *-> *([^\s,]+)(?:, *(.*?)(?: +#[0-9]+)?)?", text.strip())
        if not match:
            raise ValueError(f"{text!r} does not name calls. Write, for example: web -> db, or web -> api, GET /jobs")
        return cls(Edge(match[1], match[2]), match[3] or "")

    def contains(self, call: RecordedCall) -> bool:
        return call.edge == self.edge and any(name.startswith(self.prefix) for name in call.operation.names)
