"""Runs the rules, traces each finding to its root cause, and lists the root causes, worst first. Pure."""

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain
from typing import NamedTuple

from node.observability.diagnosis.catalog import UPSTREAM
from node.observability.diagnosis.catalog.instances import INSTANCE_AGENT_DOWN
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import (
    NOTE,
    STOPPED,
    UNVERIFIED,
    WARNING,
    Code,
    Finding,
    Problem,
    Reason,
    Relation,
    worst_first,
)
from node.observability.diagnosis.hops import failing_calls
from node.observability.diagnosis.rules import (  # noqa: F401 - they register
    RULES,
    actions,
    ca_schedules,
    calls,
    canaries,
    cluster,
    configuration,
    consensus,
    enforcement,
    gateways,
    instances,
    jobs,
    lineage,
    load,
    names,
    ports,
    processes,
    streaks,
    targets,
)  # fmt: skip
from node.observability.diagnosis.stages import Stage
from raftstate.model.values.clusters import split_qualified_name
from raftstate.model.values.pod_identity import with_display_names
from raftstate.model.values.wording import join_names

NOTES_MAX = 20
NO_CAUSE = "fix the cause if the error names one"
"""Starts the remedy of a vague finding. It quotes a proxy's error, which may state a cause that no rule knows."""


class Cause(NamedTuple):
    """The root cause of a finding, which may be the finding itself."""

    root: Finding
    is_upstream: bool = False
    """Whether the failure has spread from other calls."""


_Index = dict[tuple[Code | None, Hashable], list[Finding]]


def _by_code_and_place(findings: Sequence[Finding], relation: Relation) -> _Index:
    """Index the possible causes. Each is also listed under None, which stands for any code."""
    index: _Index = {}
    for finding in findings:
        for key in relation.cause_keys(finding):
            index.setdefault((finding.code, key), []).append(finding)
            index.setdefault((None, key), []).append(finding)
    return index


def trace(findings: Sequence[Finding]) -> dict[Finding, Cause]:
    """Return each finding's root cause, by following what the catalog says explains it.

    Of findings that explain each other, the earliest is the cause.
    """
    indexes: dict[Relation, _Index] = {}
    parents: dict[Finding, Cause] = {}

    def candidates(symptom: Finding) -> Iterator[Cause]:
        for relation, codes in symptom.code.explained_by:
            if relation not in indexes:
                indexes[relation] = _by_code_and_place(findings, relation)
            for key in relation.symptom_keys(symptom.subject):
                for code in (None,) if codes is None else codes or (symptom.code,):
                    for item in indexes[relation].get((code, key), ()):
                        if relation.suffices(item, symptom):
                            yield Cause(item, relation is UPSTREAM)

    def root_of(finding: Finding) -> Cause:
        is_upstream = False
        while (parent := parents.get(finding)) is not None:
            finding = parent.root
            is_upstream = is_upstream or parent.is_upstream
        return Cause(finding, is_upstream)

    for symptom in reversed(findings):
        if parent := next((item for item in candidates(symptom) if root_of(item.root).root is not symptom), None):
            parents[symptom] = parent
    return {finding: root_of(finding) for finding in findings}


@dataclass(frozen=True)
class Diagnosis:
    """The findings about a mesh."""

    evidence: Evidence

    def steps(self, *, with_problems: bool = True) -> Iterator[None]:
        """Compute `findings` and `problems` in short steps. At once, a thousand failing services take 0.5 s."""
        for statuses in self.evidence.statuses.values():
            yield from statuses.steps()
        yield from self._findings.steps()
        yield from self._groups.steps()
        if with_problems:
            yield from self._problems.steps()

    @cached_property
    def _findings(self) -> Stage[Finding]:
        return Stage(finding for rule in RULES for finding in chain(rule(self.evidence), [None]))

    @cached_property
    def _groups(self) -> Stage[tuple[Finding, list[Finding]]]:
        return Stage(self._by_root_cause())

    @cached_property
    def _problems(self) -> Stage[Problem]:
        return Stage(self._problem(*item) for item in self._groups.result() if item[0].severity <= WARNING)

    @property
    def findings(self) -> Sequence[Finding]:
        """All that the rules have found, symptoms included."""
        return self._findings.result()

    @cached_property
    def causes(self) -> dict[Finding, Cause]:
        """The root cause of each finding."""
        return trace(self.findings)

    def _by_root_cause(self) -> Iterator[tuple[Finding, list[Finding]]]:
        """Yield each root cause with its symptoms. It has their severity and their failing calls."""
        groups: dict[tuple[Code, str], list[Finding]] = {}
        for finding, (root, _) in self.causes.items():
            groups.setdefault((root.code, root.group or root.text), []).append(finding)
        for members in groups.values():
            roots = [item for item in members if self.causes[item].root is item]
            symptoms = [item for item in members if self.causes[item].root is not item]
            counted = [item for item in symptoms if not roots[0].code.is_deliberate or self.causes[item].is_upstream]
            failing: dict[tuple[str, str], float] = {}
            for pair, rate in (pair for item in members for pair in item.failing.items()):
                failing[pair] = max(rate, failing.get(pair, 0.0))  # counters and streaks report the same calls
            sources = tuple(sorted({item.subject.source for item in roots} - {""}))
            severity = min(item.severity for item in (*roots, *counted))
            yield replace(roots[0], severity=severity, failing=failing, sources=sources), symptoms

    @cached_property
    def problems(self) -> list[Problem]:
        """The problems and warnings: one for each root cause, worst first."""
        vague = {finding.code.id for finding in self.findings if finding.code.is_vague}
        return worst_first(self._problems.result(), vague)

    @property
    def problems_and_notes(self) -> list[Problem]:
        """`problems`, followed by the notes in the same form."""
        notes = [self._problem(*item) for item in self._groups.result() if item[0].severity == NOTE]
        return [*self.problems, *notes[:NOTES_MAX]]

    @property
    def notes(self) -> list[str]:
        """What could not be observed, and what may be harmless."""
        notes = (finding for finding, _ in self._groups.result() if finding.severity == NOTE)
        return ["; ".join(filter(None, (note.text, note.remedy))) for note in notes][:NOTES_MAX]

    @property
    def unverified(self) -> str:
        """Why a part of the mesh was not examined; empty if all of it was."""
        return "; ".join(finding.text for finding in self.findings if finding.severity == UNVERIFIED)

    @property
    def unverified_calls(self) -> list[str]:
        """The upstreams from an Envoy to another cluster, whose calls no proxy here reports."""
        envoys = (proxy for proxy in self.evidence.traffic.proxies if proxy.ready and not proxy.reports_calls)
        pairs = {(proxy.service, item.service) for proxy in envoys for item in proxy.needs.upstreams}
        return sorted(" to ".join(pair) for pair in pairs if split_qualified_name(pair[1])[1])[:NOTES_MAX]

    @property
    def is_healthy(self) -> bool:
        """Whether the whole mesh was examined, and has no problem. Warnings and notes do not count."""
        return not self.unverified and all(finding.severity >= WARNING for finding, _ in self._groups.result())

    def _problem(self, finding: Finding, symptoms: Sequence[Finding]) -> Problem:
        subject = finding.subject
        text = finding.text
        remedy = self.remedy(finding)
        callers = tuple(sorted({source for source, _ in finding.failing if source}))
        if not (subject.service or subject.object):
            text += _lost_services(symptoms)
        is_named = any(f"{{{name}}}" in finding.code.text for name in ("source", "callers", "calls"))
        others = [name for name in callers if not (is_named and name in finding.sources)]
        if finding.severity < WARNING:
            if others:
                extent = "Calls" if finding.severity == STOPPED else "Some calls"
                text += f". {extent} from {with_display_names(join_names(others))} are failing"
            text, remedy = self._with_routing(
                finding, Reason(finding.cause, text, remedy), callers or finding.sources
            )
        return Problem(
            finding.cause,
            int(finding.severity),
            text,
            remedy,
            subject.service,
            subject.source if len(finding.sources) == 1 and _is_about_source(finding) else "",
            subject.node,
            callers,
            round(finding.rate, 3),
            subject.object,
            finding.code.id,
            finding.severity.label,
            failing_calls(self.evidence, [finding, *symptoms]),
        )

    def remedy(self, finding: Finding, next_step: str | None = None) -> str:
        """Return a finding's complete remedy. ``next_step`` replaces the advice to run ``lictor why``."""
        code = finding.code
        datacenters = self.evidence.datacenters
        parts = [NO_CAUSE if finding.is_vague else "", finding.remedy]
        if next_step is None:
            parts.append(finding.format(code.next_step))
        elif not finding.remedy:
            parts.append(next_step)
        if code.removes_entry and datacenters is not None and (others := datacenters.sharing()):
            parts.append(f"entries are replicated, so that change also applies in {join_names(others)}")
        return "; ".join(filter(None, parts))

    def _with_routing(self, finding: Finding, reason: Reason, callers: Sequence[str]) -> tuple[str, str]:
        """Add the entries that route a problem's failing calls to its text and remedy."""
        evidence = self.evidence
        service = finding.subject.service
        keys = (key for name in callers for key in evidence.routing.path(name, evidence.upstreams_of(name), service))
        own = [item for item in evidence.streaks if item.source in callers and item.destination == service]
        return evidence.routing.annotate(evidence.routing.by_recency(keys), service, reason, own)


def _lost_services(symptoms: Sequence[Finding]) -> str:
    """Name the services that a problem of a node has stopped. Sidecars outlive their agent, and still get calls."""
    severe = [
        item for item in symptoms if item.severity < WARNING and item.subject.service and not item.subject.source
    ]
    unknown = {item.subject.service for item in severe if item.code is INSTANCE_AGENT_DOWN}
    lost = {item.subject.service for item in severe} - unknown
    sentences = (("Unreachable as a result", lost), ("Reachable only if their sidecars still run", unknown))
    return "".join(f". {text}: {with_display_names(join_names(sorted(group)))}" for text, group in sentences if group)


def _is_about_source(finding: Finding) -> bool:
    """Whether the source is rejected or misconfigured, and does not merely suffer from the service's failure."""
    if finding.cause in ("denied", "limited"):
        return finding.streak is None
    return not finding.failing and finding.cause != "left-out"
