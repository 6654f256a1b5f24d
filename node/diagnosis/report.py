"""Combines the states of all declared objects with the failures of calls into one report."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from node.diagnosis import failures
from node.diagnosis.access import Access
from node.diagnosis.certificates import certificates
from node.diagnosis.closed_ports import closed_ports
from node.diagnosis.entries import jwt_providers, missing_entries, other_entries
from node.diagnosis.evidence import Evidence
from node.diagnosis.failures import Failure
from node.diagnosis.gateways import Gateways
from node.diagnosis.objects import FAILING, WORKING, Declared, ObjectState, failing, states_of
from node.diagnosis.reachability import unreachable
from node.diagnosis.services import services, upstreams
from node.mesh.problems import INFO, STOPPED, Problem, find_problems, named, worst_first
from raftstate.model.observations import ABANDONED

NOTES_MAX = 20
_SYMPTOMS = ("unclear", "failures")
"""Cause codes that report failing calls without a reason. A finding about their service replaces them."""


@dataclass(frozen=True)
class Report:
    """The result of a diagnosis."""

    problems: Sequence[Problem] = ()
    """One for each root cause, worst first."""
    objects: Sequence[ObjectState] = ()
    notes: Sequence[str] = field(default=())
    """What could not be observed, and rejections that may be harmless. Notes do not affect `is_healthy`."""

    @property
    def is_healthy(self) -> bool:
        """Whether every object works and there is no problem worse than a warning."""
        return all(item.state == WORKING for item in self.objects) and all(
            problem.level == INFO for problem in self.problems
        )


def diagnose(evidence: Evidence) -> Report:
    """Return the state of every declared object, and the problems."""
    known = [problem for problem in find_problems(evidence.mesh) if problem.cause != "missing-entry"]
    known += tuple(unreachable(evidence, known))
    access = Access(evidence)
    declared = _declared(evidence, access, known)
    states = {state.id: state for state in states_of(declared.values())}
    streaks = failures.sustained(evidence.proxies)
    found = failures.failures(streaks, evidence.mesh.traffic["Pairs"], evidence.entries, evidence.mesh.now)
    problems = _merged(known, declared.values(), access)
    for failure in found:
        if _add_failure(problems, failure, states) and failure.problem.level == STOPPED:
            _mark(declared, failure)
    problems += closed_ports(evidence, declared)
    notes = [*_unobserved(evidence), *failures.notes(streaks)]
    return Report(worst_first(problems), states_of(declared.values()), notes[:NOTES_MAX])


def _declared(evidence: Evidence, access: Access, known: Sequence[Problem]) -> dict[str, Declared]:
    found = {certificate.id: certificate for certificate in certificates(evidence)}
    for objects in (
        Gateways(evidence, access, dict(found)).objects(),
        jwt_providers(evidence),
        missing_entries(evidence),
        services(evidence, access, known),
        upstreams(evidence, access),
    ):
        found |= {item.id: item for item in objects}
    return found | {entry.id: entry for entry in other_entries(evidence, found)}


def _merged(known: Sequence[Problem], declared: Iterable[Declared], access: Access) -> list[Problem]:
    """Return the known problems and those of declared objects, with each cause once."""
    own: dict[tuple[str, ...], Problem] = {}
    denied = {(caller, item.service) for item in known if item.cause == "denied" for caller in item.callers}
    explained = {item.service for item in known if item.level == STOPPED and item.cause not in _SYMPTOMS}
    for item in declared:
        found = item.finding
        if found.level is None or (found.cause == "denied" and (found.source, found.service) in denied):
            continue
        if found.cause == "sidecar" and found.service in explained:
            continue
        key = (found.source, found.service) if found.cause == "denied" else (item.id,)
        about = (found.service, found.source, found.node)
        own.setdefault(key, Problem(found.cause, found.level, found.text, found.remedy, *about, object=item.id))
    by_service = {
        item.service: key for key, item in own.items() if item.cause in ("not-registered", "sidecar", "upstream")
    }
    unapplied = {item.node for item in own.values() if item.cause in ("port", "certificate")}
    kept = []
    for problem in known:
        called = (problem.service, *access.targets(problem.service)) if problem.cause in _SYMPTOMS else ()
        if cause := next((by_service[name] for name in called if name in by_service), None):
            own[cause] = _with_callers(own[cause], problem)
        elif (problem.cause, problem.level) != ("sidecar", INFO) or not _is_covered(problem, unapplied, by_service):
            kept.append(problem)
    return [*kept, *own.values()]


def _is_covered(warning: Problem, nodes: Container[str], services: Container[str]) -> bool:
    """Whether a proxy's own warning repeats a finding about one of these nodes or services."""
    return warning.node in nodes or warning.service in services


def _with_callers(cause: Problem, symptom: Problem) -> Problem:
    return msgspec.structs.replace(
        cause,
        level=min(cause.level, symptom.level),
        text=cause.text if cause.callers else f"{cause.text}. Calls from {named(symptom.callers)} are failing",
        callers=tuple(sorted({*cause.callers, *symptom.callers})),
        failing_per_second=cause.failing_per_second + symptom.failing_per_second,
    )


def _add_failure(problems: list[Problem], failure: Failure, states: dict[str, ObjectState]) -> bool:
    """Add a sustained failure to the problems, unless one of them explains it. Return whether it was added."""
    new = msgspec.structs.replace(failure.problem, object=failure.subject)
    same = [problem for problem in problems if problem.service == new.service and problem.level < INFO]
    if failure.streak.entry:
        if any(problem.object == failure.subject and problem.level == STOPPED for problem in problems):
            return False
    elif (
        new.cause == "timeout"
        and (generic_problem := next((item for item in same if item.cause == "errors"), None)) is not None
    ):
        problems.remove(generic_problem)
    elif (
        failure.is_counted
        or (failure.streak.reason == ABANDONED and any(item.cause == "errors" for item in same))
        or any(item.level == STOPPED and item.cause != "errors" for item in same)
        or (
            (state := states.get(failure.subject)) is not None
            and state.state == FAILING
            and not failure.streak.destination
        )
    ):
        return False
    problems.append(new)
    return True


def _mark(declared: dict[str, Declared], failure: Failure) -> None:
    item, problem = declared.get(failure.subject), failure.problem
    if item is not None and item.finding.state == WORKING:
        declared[item.id] = replace(item, finding=failing(problem.cause, problem.text, problem.remedy, None))


def _unobserved(evidence: Evidence) -> Iterator[str]:
    """Yield notes on the proxies that report less detail than this release's proxies do."""
    running = [proxy for proxy in evidence.proxies if proxy.ready]
    if older := sorted({item.node for item in running if item.dependencies is None}):
        yield f"the upstreams and listeners on {named(older)} are not verified: an older release does not report them"
    if silent := sorted(
        {item.service for item in running if item.dependencies is not None and item.observations is None}
    ):
        yield f"the proxies of {named(silent)} do not report their own failures: they are Envoy or an older release"
