"""The names of calls and of their faults, and which call gets which fault. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

_INJECTION = re.compile(r"(\S+) *-> *([^\s,]+), *((?:(?! #).)+?)(?: +#([1-9][0-9]*))? *: *([A-Za-z ]+)")


class Kind(StrEnum):
    """What happens to a call. Only with a lost reply does it reach the upstream."""

    RESET = "reset"
    ERROR = "error"
    LOST_REPLY = "lost reply"
    HANG = "hang"

    @classmethod
    def parse(cls, text: str) -> Kind:
        """Raises ValueError."""
        try:
            return cls(text.lower())
        except ValueError:
            raise ValueError(f"{text!r} is not a fault. Choose from: {', '.join(cls)}") from None


class Edge(NamedTuple):
    """A service and one of its upstreams."""

    caller: str
    upstream: str

    def __str__(self) -> str:
        return f"{self.caller} -> {self.upstream}"


class Operation(NamedTuple):
    """What a protocol knows about a request."""

    name: str
    kinds: frozenset[Kind] = frozenset(Kind)
    """The faults that it can have."""
    is_read: bool = False
    """Whether it is known to change nothing."""


@dataclass(frozen=True)
class CallId:
    """A call, by a name that is the same in each run."""

    edge: Edge
    operation: str
    number: int
    """It counts the calls with this edge and operation, across replicas."""
    kinds: frozenset[Kind] = field(default=frozenset(Kind), compare=False)
    is_read: bool = field(default=False, compare=False)

    def __str__(self) -> str:
        return f"{self.edge}, {self.operation} #{self.number}"


@dataclass(frozen=True)
class Injection:
    """One fault of one call."""

    call: CallId
    kind: Kind

    def __str__(self) -> str:
        return f"{self.call}: {self.kind}"


Faults = tuple[Injection, ...]


def format_faults(faults: Iterable[Injection]) -> str:
    return "; ".join(map(str, faults))


def parse_faults(text: str) -> Faults:
    """The inverse of `format_faults`. A call without a number is the first. Raises ValueError."""
    faults = []
    for part in re.split(r";\s+", text.strip()):
        match = _INJECTION.fullmatch(part)
        if not match:
            raise ValueError(f"{part!r} does not name a fault. Write, for example: shop -> db, COMMIT #2: lost reply")
        caller, upstream, operation, number, kind = match.groups()
        faults.append(Injection(CallId(Edge(caller, upstream), operation, int(number or 1)), Kind.parse(kind)))
    return tuple(faults)


class Recording:
    """The calls since some moment, and the faults that are planned for them."""

    def __init__(self, faults: Faults) -> None:
        self.calls: list[CallId] = []
        """In the order in which they began."""
        self.unreached = {fault.call: fault for fault in faults}
        self._counts: Counter[tuple[Edge, str]] = Counter()

    def add(self, edge: Edge, operation: Operation) -> Kind | None:
        """Record a call that begins, and return its fault."""
        self._counts[edge, operation.name] += 1
        call = CallId(edge, operation.name, self._counts[edge, operation.name], operation.kinds, operation.is_read)
        self.calls.append(call)
        if call in self.unreached and self.unreached[call].kind in call.kinds:
            return self.unreached.pop(call).kind
        return None

    def problem(self) -> str:
        """Explain which faults were not injected; empty if all were."""
        if not self.unreached:
            return ""
        calls = (f"\n  {call} ({', '.join(kind for kind in Kind if kind in call.kinds)})" for call in self.calls[:30])
        seen = f"The calls, and their possible faults:{''.join(calls)}" if self.calls else "There was no call."
        return f"no call got the fault {format_faults(self.unreached.values())}. {seen}"
