"""Computes the answer that Lictor must give, from the reference's answer and the rows of a table.

A row's rule stands between a call and the reference. It may change the call, change the answer, or undo a bug in the
reference's state. It never sees Lictor's answer, so it cannot excuse a wrong one.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urlencode

from raftstate.acl import DENY_ALL, READ, WRITE, Authorizer
from tests.support.api.acl import ROOT
from tests.support.consul.differential.steps import Json


class Call(NamedTuple):
    method: str
    """An HTTP method, or ``DNS``. The path is then a name, and the body a record type."""
    path: str
    query: tuple[tuple[str, str], ...] = ()
    body: Any = None
    token: str = ROOT
    is_expired: bool = False

    @classmethod
    def to(cls, method: str, target: str, body: Any = None, token: str = ROOT) -> Call:
        path, _, query = target.partition("?")
        return cls(method, path, tuple(parse_qsl(query, keep_blank_values=True)), body, token)

    @property
    def target(self) -> str:
        return f"{self.path}?{urlencode(self.query)}" if self.query else self.path

    @property
    def params(self) -> dict[str, str]:
        return dict(self.query)

    @property
    def name(self) -> str:
        """The last part of the path."""
        return self.path.rpartition("/")[2]

    @property
    def is_limited(self) -> bool:
        return self.token != ROOT

    @property
    def as_root(self) -> Call:
        return self._replace(token=ROOT)

    def without(self, *names: str) -> Call:
        return self._replace(query=tuple(pair for pair in self.query if pair[0] not in names))


class Answer(NamedTuple):
    status: int
    """For DNS, the response code."""
    body: Any = None
    is_filtered: bool = False
    """Whether it has ``X-Consul-Results-Filtered-By-ACLs``."""

    @property
    def is_ok(self) -> bool:
        return self.status == 200

    @property
    def is_denied(self) -> bool:
        return self.status == 403 or (self.status >= 400 and "Permission denied" in str(self.body))

    def with_objects(self, change: Callable[[Json], Json]) -> Answer:
        """Return the answer with a change to each object in its body, inner ones first."""
        return self._replace(body=with_objects(self.body, change))


DENIED = Answer(403, "Permission denied")
ABSENT = Answer(404, "")
INVALID = Answer(400, "")


def with_objects(value: Any, change: Callable[[Json], Json]) -> Any:
    if isinstance(value, list):
        return [with_objects(item, change) for item in value]
    if isinstance(value, dict):
        return change({name: with_objects(item, change) for name, item in value.items()})
    return value


class AnyOf:
    """Stands for a value that depends on chance or time. As in the normal form, empty and absent are equal."""

    def __init__(self, *values: Any) -> None:
        self._values = {value or None for value in values}

    def __eq__(self, other: object) -> bool:
        return any(value == other for value in self._values)

    def __hash__(self) -> int:
        return 0

    def __repr__(self) -> str:
        return f"any of {self._values}"


Ask = Callable[[Call], Answer]
"""Passes a call through the later rows to the reference."""
Rule = Callable[[Call, Ask, "Reference"], Answer]


class Deliberate(NamedTuple):
    text: str
    """What Lictor does, as Markdown for the manual."""
    reason: str
    scope: str = ""
    """Matches the start of ``METHOD PATH`` for the calls that ``rule`` gets. Empty if no sequence shows the row."""
    rule: Rule | None = None


class Reference:
    """The reference, as seen through a table. Earlier rows get a call first."""

    def __init__(self, send: Ask, table: Sequence[Deliberate], uses: Counter[str], *, is_old: bool) -> None:
        self.send = send
        """Bypasses all rows."""
        self.is_old = is_old
        self.authorizer: Authorizer = DENY_ALL
        """The permissions of the limited token."""
        self.memory: defaultdict[str, dict[Any, Any]] = defaultdict(dict)
        """By subject: what Lictor stores, and the reference does not. It lasts until the products are erased."""
        self.diverged: Json = {}
        """By path: Lictor's state after a write that only one product accepts. Both are erased after that step."""
        self._rows = [(re.compile(row.scope), row) for row in table if row.rule is not None]
        self._uses = uses

    def forget(self) -> None:
        self.memory.clear()
        self.diverged.clear()

    def answer(self, call: Call) -> Answer:
        if call.method == "GET" and call.path in self.diverged:
            return Answer(200, self.diverged[call.path])
        return self._through(0, call)

    def read(self, target: str) -> Any:
        """Return what Lictor must show to a management token; None for an absent object."""
        answer = self.answer(Call.to("GET", target))
        return answer.body if answer.is_ok else None

    def may_read(self, resource: str, name: str) -> bool:
        return self.authorizer.allows(resource, name, READ)

    def may_write(self, resource: str, name: str) -> bool:
        return self.authorizer.allows(resource, name, WRITE)

    def may_write_below(self, resource: str, prefix: str) -> bool:
        return self.authorizer.allows_below(resource, prefix, WRITE)

    def _through(self, first: int, call: Call) -> Answer:
        line = f"{call.method} {call.path}"
        for position in range(first, len(self._rows)):
            scope, row = self._rows[position]
            if scope.match(line):
                return self._apply(row, position, call)
        return self.send(call)

    def _apply(self, row: Deliberate, position: int, call: Call) -> Answer:
        assert row.rule is not None
        unchanged: list[Answer] = []
        writes: list[Call] = []

        def ask(asked: Call) -> Answer:
            answer = self._through(position + 1, asked)
            if asked == call and not unchanged:
                unchanged.append(answer)
            elif asked.method not in ("GET", "DNS"):
                writes.append(asked)
            return answer

        answer = row.rule(call, ask, self)
        if writes or repr(unchanged) != repr([answer]):
            self._uses[row.text] += 1
        return answer
