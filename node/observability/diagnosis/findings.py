"""Findings, the codes that define them, and their form in the API. The CLI imports this module too."""

import re
import shlex
from collections.abc import Callable, Container, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from functools import cache
from string import Formatter
from typing import Any, override

from node.observability.diagnosis.cases import Case, Remedy
from raftstate.model.proxy.observations import FailureStreak
from raftstate.model.values.pod_identity import Account, with_display_names
from raftstate.model.values.wording import join_names
from raftstate.model.wire import Wire

NOT_BLOCKED = "nothing is blocking"
"""How the text of a path begins if everything on it was verified."""
NOTHING = "nothing"
CAUSES = {
    NOTHING: 0, "not-registered": 10, "agent": 11, "sidecar": 12, "upstream": 13, "route": 14, "unhealthy": 15,
    "revoked": 16, "denied": 17, "clock": 18, "certificate": 19, "port": 20, "app": 21, "unclear": 22, "errors": 23,
    "limited": 24, "outside": 25, "token": 26, "hidden": 27,
}  # fmt: skip
"""The causes that ``lictor why`` reports, each with its exit code."""
HEALTHY_METRIC = "lictor_mesh_healthy"
FINDING_METRIC = "lictor_finding"

# The states of a declared object.
WORKING = "working"
FAILING = "failing"
UNKNOWN = "unknown"


class Severity(IntEnum):
    """The impact of a finding. The first four are the values of ``Level`` in the API."""

    STOPPED = 0
    """A problem: many calls fail, or a declared object cannot work."""
    REFUSED = 1
    """A problem: calls are denied."""
    DEGRADED = 2
    """A problem: some calls fail, or quorum or data is at risk."""
    WARNING = 3
    NOTE = 4
    UNVERIFIED = 5
    """A part of the mesh could not be examined."""

    @property
    def label(self) -> str:
        """``problem``, ``warning``, ``note`` or ``unverified``."""
        return "problem" if self < Severity.WARNING else self.name.lower()


STOPPED, REFUSED, DEGRADED, WARNING, NOTE, UNVERIFIED = Severity


@dataclass(frozen=True)
class Subject:
    """What a finding is about, and where its cause may be."""

    service: str = ""
    """The service or gateway that is affected, or that the calls go to."""
    source: str = ""
    """The service that makes the calls."""
    node: str = ""
    object: str = ""
    """The ID of the declared object."""
    cluster: str = ""
    """The linked cluster."""
    related: tuple[str, ...] = ()
    """Other services that the same calls need, such as the targets of a router."""
    upstreams: tuple[str, ...] = ()
    """What ``service`` calls, so that failures there may have spread to it; the most likely first."""
    needs: tuple[str, ...] = ()
    """The IDs of the objects that ``object`` depends on."""
    other_nodes: tuple[str, ...] = ()


@dataclass(frozen=True, eq=False)
class Relation:
    """Where a symptom's cause must be: one of the symptom's keys must equal one of the cause's."""

    name: str
    symptom_keys: Callable[[Subject], Iterable[Hashable]]
    cause_keys: Callable[[Finding], Iterable[Hashable]]
    suffices: Callable[[Finding, Finding], bool] = lambda _cause, _symptom: True
    """Whether a cause in that place is large enough to explain the symptom."""


Explanation = tuple[Relation, Sequence["Code"] | None]
"""The codes that explain a symptom, and where they must be. None stands for any code, and no codes for its own."""


@dataclass(frozen=True, eq=False)
class Code:
    """An entry of the catalog. Call it to make a finding.

    The templates may use the finding's arguments and the fields of its subject. ``{name!q}`` quotes a value for a
    shell, a list is joined into a phrase, and ``{callers}`` is the sources of all findings that were merged.

    A placeholder that is a word of its own is never left blank. So attach an optional phrase to its neighbor, as in
    ``fails{effect}``.
    """

    id: str
    cause: str
    """The coarser ``Cause`` of the API; empty if each finding has its own."""
    severity: Severity
    """The default. A rule may choose another, and a cause is at least as severe as the symptoms that it explains."""
    text: str
    remedy: str = ""
    cases: Mapping[Case, str] = field(default_factory=dict)
    """The remedies for special cases, such as a service behind Envoy."""
    explained_by: Sequence[Explanation] = ()
    """In order of preference."""
    state: str = ""
    """The state that it gives its object. By default, the object fails if the severity is above `DEGRADED`."""
    why: str = ""
    """The cause that ``lictor why`` reports, if it is not ``cause``."""
    next_step: str = ""
    """Advice to run ``lictor why``, which only ``lictor status`` adds to the remedy."""
    is_vague: bool = False
    """Whether it reports failures without naming their cause."""
    is_deliberate: bool = False
    """Whether an operator asked for these failures, so that they are a problem only if they spread to other calls."""
    removes_entry: bool = False
    """Whether the remedy removes an entry or a part of one, which affects every datacenter that shares it."""

    @property
    def usual_remedy(self) -> str:
        """The template of the remedy if no special case applies."""
        return self.cases.get(Case.USUAL, self.remedy)

    def __call__(
        self,
        severity: Severity | None = None,
        *,
        case: Case | Remedy = Case.USUAL,
        cause: str = "",
        group: str = "",
        rate: float | None = None,
        streak: FailureStreak | None = None,
        **args: Any,
    ) -> Finding:
        """Return a finding. The arguments that are fields of `Subject` form its subject.

        ``rate``: the calls per second that fail from its source to its service. See `Finding` for the others.
        """
        if isinstance(case, Remedy):
            args |= case.values()
            case = case.case
        subject = Subject(**{name: args.pop(name) for name in Subject.__annotations__ if name in args})
        severity = self.severity if severity is None else severity
        failing = {} if rate is None else {(subject.source, subject.service): rate}
        return Finding(self, subject, severity, args, self.cause or cause, case, group, streak, failing)


@dataclass(frozen=True, eq=False)
class Finding:
    """Something that a rule has concluded from the evidence."""

    code: Code
    subject: Subject
    severity: Severity
    args: Mapping[str, Any]
    cause: str
    case: Case = Case.USUAL
    """Selects one of the code's special remedies, if it has one by that name."""
    group: str = ""
    """Findings of one code and group are listed as one. By default, those with the same text are."""
    streak: FailureStreak | None = None
    """The failures that it is based on."""
    failing: Mapping[tuple[str, str], float] = field(default_factory=dict)
    """By source and destination: the calls per second that fail because of it."""
    context: str = ""
    """A phrase that precedes the text."""
    others: int = 0
    """How many more instances have a problem."""
    sources: tuple[str, ...] = ()
    """The sources of the findings that were merged into it."""

    @property
    def text(self) -> str:
        """What is wrong."""
        more = f" (and {self.others} more with a problem)" if self.others else ""
        context = f"{self.context}: " if self.context else ""
        return with_display_names(f"{context}{self.format(self.code.text)}{more}")

    @property
    def remedy(self) -> str:
        """What to do, often a command."""
        return self.format(self.code.cases.get(self.case, self.code.usual_remedy))

    @property
    def is_vague(self) -> bool:
        """Whether it reports failures without naming their cause. A special remedy is for a known cause."""
        return self.code.is_vague and self.case not in self.code.cases

    @property
    def rate(self) -> float:
        """The calls per second that are known to fail because of it."""
        return sum(self.failing.values())

    @property
    def state(self) -> str:
        """The state that it gives its object."""
        return self.code.state or (FAILING if self.severity < DEGRADED else WORKING)

    @property
    def why(self) -> str:
        """The cause that ``lictor why`` reports for it; empty if it has no exit code."""
        cause = self.code.why or self.cause
        return cause if cause in CAUSES else ""

    def format(self, template: str) -> str:
        """Fill in one of its code's templates."""
        values = {**vars(self.subject), "callers": self.sources or (self.subject.source,), **self.args}
        for name, is_argument in _whole_words(template).items():
            if values[name] in _BLANK:
                values[name] = name.upper() if is_argument else UNKNOWN_VALUE
        return _TAKES_ACCOUNTS.sub(_with_accounts, _TEMPLATES.vformat(template, (), values))

    def within(self, context: str) -> Finding:
        """Return the finding with a phrase before its text."""
        return replace(self, context=f"{context}: {self.context}" if self.context else context)


class _Templates(Formatter):
    @override
    def convert_field(self, value: Any, conversion: str | None) -> Any:
        if conversion == "q":
            return shlex.quote(value) if isinstance(value, str) else shlex.join(value)
        return join_names(value) if isinstance(value, list | tuple) else super().convert_field(value, conversion)


_TEMPLATES = _Templates()
UNKNOWN_VALUE = "(unknown)"
_BLANK: tuple[object, ...] = ("", None, (), [])
_WHOLE_WORD = re.compile(r"(?<![^ (])\{(\w+)(!q)?\}(?![\w{])")
_TAKES_ACCOUNTS = re.compile(r"lictor (?:why|intentions (?:create|delete|get|check))(?: (?!lictor)[^\s;]+)+")


@cache
def _whole_words(template: str) -> dict[str, bool]:
    """Return the placeholders that a sentence needs, each with whether it is a command's argument."""
    if _WHOLE_WORD.fullmatch(template):
        return {}
    words: dict[str, bool] = {}
    for name, conversion in _WHOLE_WORD.findall(template):
        words[name] = words.get(name, False) or bool(conversion)
    return words


def _with_accounts(command: re.Match[str]) -> str:
    """Name service accounts as operators do, except that ``default/NAME`` may mean a host's service elsewhere."""
    is_ambiguous = Account("default", "").identity in command[0]
    return command[0] if is_ambiguous else with_display_names(command[0])


def first_of(findings: Sequence[Finding]) -> Finding:
    """Return the first of several instances' findings, with the number of others."""
    return replace(findings[0], others=len(findings) - 1)


def is_cluster_cause(cause: str) -> bool:
    """Whether a cause concerns the servers, a link to another cluster, or replication."""
    return cause in ("quorum", "server", "wan-join") or cause.startswith(("link-", "replication-", "peering-"))


class Hop(StrEnum):
    """Where failing calls end."""

    CALLER_PROXY = "caller-proxy"
    UPSTREAM = "upstream"
    """Somewhere after the caller's proxy: no other proxy here reports them."""
    DESTINATION_PROXY = "destination-proxy"
    APPLICATION = "application"


HOP_TEXTS: Mapping[str, str] = {
    Hop.CALLER_PROXY: "at the caller's proxy",
    Hop.UPSTREAM: "after leaving the caller's proxy",
    Hop.DESTINATION_PROXY: "at the destination's proxy",
    Hop.APPLICATION: "at the application",
}


class FailingCalls(Wire, frozen=True):
    """The calls from one service to one port of another that fail."""

    source: str
    service: str
    port: str
    """The port's name, or the number of a service's only port; empty if it is not known."""
    hop: str
    """A `Hop`."""

    @property
    def text(self) -> str:
        """A description, such as ``web to api, port admin, at the application``."""
        port = f"port {self.port}" if self.port else ""
        return ", ".join(filter(None, (f"{self.source} to {self.service}", port, HOP_TEXTS.get(self.hop))))


class Problem(Wire, frozen=True):
    """A problem or a warning in ``/v1/mesh/status``: a root cause, with the calls that fail because of it."""

    cause: str
    level: int
    text: str
    remedy: str = ""
    service: str = ""
    """The service that some or all callers cannot reach."""
    source: str = ""
    """The service whose calls are rejected, if there is only one."""
    node: str = ""
    callers: tuple[str, ...] = ()
    """Services whose calls fail because of this problem."""
    failing_per_second: float = 0.0
    object: str = ""
    """The ID of the affected declared object, if any."""
    code: str = ""
    """See ``docs/reference/findings.md``."""
    severity: str = ""
    """``problem`` or ``warning``."""
    failing_calls: tuple[FailingCalls, ...] = ()


class FindingEvent(Wire, frozen=True):
    """The lifetime of a finding. Times are RFC 3339."""

    finding: Problem
    last_absent: str
    """Empty if the history does not show its beginning, which was then some time before ``began``."""
    began: str
    last_seen: str
    ended: str = ""
    """Empty while it lasts."""


def worst_first(problems: Iterable[Problem], vague_codes: Container[str] = ()) -> list[Problem]:
    """Sort by severity. Then the cluster comes first, then failing calls, and a cause before a bare symptom."""

    def rank(item: Problem) -> tuple[object, ...]:
        is_cluster = (item.cause != "quorum", not is_cluster_cause(item.cause))
        is_idle = not (item.callers or item.failing_per_second)  # calls that hang have no failure rate yet
        return item.level, *is_cluster, is_idle, item.code in vague_codes, -item.failing_per_second, item.text

    return sorted(problems, key=rank)


class ObjectState(Wire, frozen=True):
    """A declared object and its observed state."""

    id: str
    kind: str
    name: str
    state: str = WORKING
    cause: str = ""
    """A code for why it is not working."""
    text: str = ""
    remedy: str = ""
    because: str = ""
    """The ID of the object that is the root cause; empty if the cause is this object."""
    parents: tuple[str, ...] = ()
    """What it belongs to: a listener's gateway, a route's listeners, an upstream's service."""
    needs: tuple[str, ...] = ()
    """Its dependencies: the objects that it needs in order to work fully."""
    details: dict[str, Any] = {}


class Reason(Wire, frozen=True):
    """The first problem that blocks a call."""

    cause: str
    text: str
    remedy: str = ""
    code: str = ""
    """The code of the root cause; empty if nothing blocks the call."""
    objects: tuple[str, ...] = ()
    """The IDs of the objects that it blames, as the audit log names them. They need not exist."""


class Step(Wire, frozen=True):
    """One stage of a request's path."""

    name: str
    text: str
