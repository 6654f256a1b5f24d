"""Every code that a finding can have. A code is declared after those that explain it.

This module has the relations that say where the cause of a symptom must be.
"""

from collections.abc import Iterator

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.findings import STOPPED, WARNING, Finding, Relation, Subject
from raftstate.model.values.clusters import split_qualified_name

UPSTREAM_RATIO_MIN = 0.5
"""Unless it has stopped, an upstream explains a service's errors only if this many calls to it fail per error."""


def _services(subject: Subject) -> Iterator[str]:
    return filter(None, (subject.service, *subject.related))


def _calls(subject: Subject) -> list[tuple[str, str]]:
    return [(subject.source, service) for service in _services(subject)]


def _upstream_calls(subject: Subject) -> list[tuple[str, str]]:
    """Return the places on a service's way to its upstreams. An empty name stands for any caller or upstream."""
    calls = [(source, upstream) for source in (subject.service, Case.USUAL) for upstream in subject.upstreams]
    return [*calls, (subject.service, "")]


def _broken_calls(cause: Finding) -> list[tuple[str, str]]:
    subject = cause.subject
    is_at_caller = subject.source and subject.service in ("", subject.source) and not cause.failing
    return [(subject.source, "")] if is_at_caller else _calls(subject)


def _spreads(cause: Finding, symptom: Finding) -> bool:
    """Any problem spreads, unless the counters show that it is too rare. They show every denial, but no hung call."""
    if cause.severity > STOPPED and (cause.rate or cause.cause == "denied"):
        return 0 < cause.rate >= UPSTREAM_RATIO_MIN * symptom.rate
    return cause.severity < WARNING


ANYWHERE = Relation("anywhere", lambda _: [True], lambda _: [True])
SERVICE = Relation("at the same service", _services, lambda cause: [cause.subject.service])
WHOLE_SERVICE = Relation(
    "if it stops the same service",
    _services,
    lambda cause: [cause.subject.service] if cause.severity == STOPPED else [],
)
CALLER = Relation("at the caller", lambda subject: filter(None, [subject.source]), SERVICE.cause_keys)
CALLS = Relation("for the same calls", _calls, lambda cause: _calls(cause.subject))
ALL_CALLS = Relation(
    "if it stops the same calls", _calls, lambda cause: _calls(cause.subject) if cause.severity == STOPPED else []
)
UPSTREAM = Relation("on the way to an upstream", _upstream_calls, _broken_calls, _spreads)
NODE = Relation(
    "on the same node",
    lambda subject: filter(None, (subject.node, *subject.other_nodes)),
    lambda cause: [cause.subject.node],
)
PROXY = Relation(
    "at the same proxy",
    lambda subject: [(subject.service, node) for node in (subject.node, *subject.other_nodes)],
    lambda cause: [(cause.subject.service, cause.subject.node)],
)
OBJECT = Relation(
    "if it stops the same object or a dependency",
    lambda subject: filter(None, (subject.object, *subject.needs)),
    lambda cause: [cause.subject.object] if cause.severity == STOPPED else [],
)
CLUSTER = Relation(
    "for the same linked cluster",
    lambda subject: filter(None, [subject.cluster or split_qualified_name(subject.service)[1]]),
    lambda cause: [cause.subject.cluster],
)
