"""Every code that a finding can have. A code is declared after those that explain it.

This module has the relations that say where the cause of a symptom must be.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.diagnosis.findings import STOPPED, Finding, Relation, Subject
from raftstate.model.clusters import split_qualified_name


def _services(subject: Subject) -> Iterator[str]:
    return filter(None, (subject.service, *subject.related))


def _calls(subject: Subject) -> list[tuple[str, str]]:
    return [(subject.source, service) for service in _services(subject)]


def _failing_calls(cause: Finding) -> list[tuple[str, str]]:
    return _calls(cause.subject) if cause.failing else []


ANYWHERE = Relation("anywhere", lambda _: [True], lambda _: [True])
SERVICE = Relation("at the same service", _services, lambda cause: [cause.subject.service])
WHOLE_SERVICE = Relation(
    "if it stops the same service", _services, lambda cause: [cause.subject.service] * (cause.severity == STOPPED)
)
CALLER = Relation("at the caller", lambda subject: filter(None, [subject.source]), SERVICE.cause_keys)
CALLS = Relation("for the same calls", _calls, lambda cause: _calls(cause.subject))
ALL_CALLS = Relation(
    "if it stops the same calls", _calls, lambda cause: _calls(cause.subject) * (cause.severity == STOPPED)
)
UPSTREAM = Relation(
    "for the calls to an upstream",
    lambda subject: [(subject.service, upstream) for upstream in subject.upstreams],
    _failing_calls,
)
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
    lambda cause: [cause.subject.object] * (cause.severity == STOPPED),
)
CLUSTER = Relation(
    "for the same linked cluster",
    lambda subject: filter(None, [subject.cluster or split_qualified_name(subject.service)[1]]),
    lambda cause: [cause.subject.cluster],
)
