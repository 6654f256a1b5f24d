"""Combines the states of all declared objects with the failures of calls into one report."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from node.diagnosis import failures
from node.diagnosis.access import Access
from node.diagnosis.applications import hung_applications, without_symptoms
from node.diagnosis.certificates import certificates
from node.diagnosis.closed_ports import closed_ports
from node.diagnosis.egress import blocked_egress, duplicate_destinations
from node.diagnosis.entries import jwt_providers, missing_entries, other_entries
from node.diagnosis.evidence import Evidence
from node.diagnosis.failures import Failure
from node.diagnosis.gateways import NOT_CONNECTED, Gateways
from node.diagnosis.instance_status import Reason
from node.diagnosis.objects import (
    FAILING,
    SERVICE,
    WORKING,
    DeclaredObject,
    ObjectState,
    failing,
    object_id,
    states_of,
)
from node.diagnosis.pitfalls import Pitfall, partly_denied_routes, unexposed_services, untrusted_forwarders
from node.diagnosis.problems import INFO, STOPPED, Problem, envoy_services, worst_first
from node.diagnosis.reachability import unreachable
from node.diagnosis.redirection import redirection_problems, unverified_redirection
from node.diagnosis.remote_services import unreported_calls
from node.diagnosis.resources import exhausted_proxies, with_exhausted
from node.diagnosis.root_causes import find_problems
from node.diagnosis.route_errors import route_errors
from node.diagnosis.routing import Routing
from node.diagnosis.services import services, upstreams
from node.traffic.plaintext import permissive_notes
from proxy.message.local_reply import AUTH_UNAVAILABLE
from raftstate.model.observations import ABANDONED, FailureStreak
from raftstate.model.wording import join_names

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
    unverified: str = ""
    """Why some objects were not examined."""
    unverified_calls: Sequence[str] = ()
    """The calls that no proxy in this cluster reports. They do not affect `is_healthy`."""

    @property
    def is_healthy(self) -> bool:
        """Whether every object works and there is no problem worse than a warning."""
        return (
            not self.unverified
            and all(item.state == WORKING for item in self.objects)
            and all(problem.level == INFO for problem in self.problems)
        )


def diagnose(evidence: Evidence) -> Report:
    """Return the state of every declared object, and the problems."""
    routing = Routing(evidence.entries, evidence.mesh.modified)
    known_problems = [
        problem
        for problem in without_symptoms(find_problems(evidence.mesh), list(hung_applications(evidence)))
        if problem.cause != "missing-entry" and not _is_obsolete(problem, evidence, routing)
    ]
    known_problems = _with_unreachable(known_problems, evidence)
    access = Access(evidence)
    declared = _declared(evidence, access, known_problems)
    exhausted = list(exhausted_proxies(evidence))
    for problem in exhausted:
        if problem.level == STOPPED and problem.object in declared:
            finding = failing(problem.cause, problem.text, problem.remedy, None)
            declared[problem.object] = replace(declared[problem.object], finding=finding)
    states = {state.id: state for state in states_of(declared.values())}
    streaks = failures.sustained_streaks(evidence.proxies)
    traffic = evidence.mesh.traffic
    sustained_failures = failures.failures(
        streaks, traffic["Pairs"], evidence.entries, evidence.mesh.now, envoy_services(traffic)
    )
    problems = _merged(known_problems, declared.values(), access)
    for failure in sustained_failures:
        if _add_failure(problems, failure, states) and failure.problem.level == STOPPED:
            _mark(declared, failure.subject, failure.problem)
            destination = failure.streak.destination
            if not failure.streak.entry and not all(
                proxy.reports_calls for proxy in evidence.proxies_of(destination)
            ):
                # Some of the destination's proxies do not report calls, so rely on the caller's report.
                _mark(declared, object_id(SERVICE, destination), failure.problem)
    problems += _route_problems(route_errors(evidence, streaks), declared, problems)
    problems = [_with_routing(problem, evidence, routing, streaks) for problem in problems]
    problems = with_exhausted(problems, exhausted)
    problems += redirection_problems(evidence.proxies)
    problems += closed_ports(evidence, declared)
    problems += _not_yet_denied(partly_denied_routes(evidence, access), problems)
    problems += duplicate_destinations(evidence.entries)
    problems += blocked_egress(traffic, evidence.entries, evidence.mesh.now)
    notes = [*evidence.notes, *_unobserved(evidence), *failures.notes(streaks, evidence.entries)]
    notes += permissive_notes(traffic)
    notes += (item.note for item in (*unexposed_services(evidence, access), *untrusted_forwarders(evidence, access)))
    unverified = evidence.unverified or unverified_redirection(evidence.proxies)
    unreported = unreported_calls(evidence.proxies)[:NOTES_MAX]
    return Report(worst_first(problems), states_of(declared.values()), notes[:NOTES_MAX], unverified, unreported)


def _not_yet_denied(pitfalls: Iterable[Pitfall], known: Sequence[Problem]) -> list[Problem]:
    """Return a warning for each denial that is not already a problem."""
    denied = {(caller, item.service) for item in known if item.cause == "denied" for caller in _callers(item)}
    return [
        Problem("denied", INFO, item.text, item.remedy, item.service, item.source, object=object_id(*item.entry))
        for item in pitfalls
        if (item.source, item.service) not in denied
    ]


def _with_unreachable(known: Sequence[Problem], evidence: Evidence) -> list[Problem]:
    """Add the sidecars that probes did not reach. They replace the problems of calls that reach no instance."""

    def is_symptom(problem: Problem) -> bool:
        is_about_caller = problem.service in problem.callers  # such as a revoked identity
        return problem.cause in _SYMPTOMS and problem.level == STOPPED and not is_about_caller

    causes = {item.service: item for item in unreachable(evidence, [item for item in known if not is_symptom(item)])}
    others = []
    for problem in known:
        if is_symptom(problem) and problem.service in causes:
            causes[problem.service] = _with_callers(causes[problem.service], problem)
        else:
            others.append(problem)
    return [*others, *causes.values()]


def _callers(problem: Problem) -> Sequence[str]:
    return problem.callers or ([problem.source] if problem.source else [])


def _upstreams(evidence: Evidence, source: str) -> set[str]:
    reports = (proxy.dependencies for proxy in evidence.proxies_of(source))
    return {upstream.service for report in reports if report is not None for upstream in report.upstreams}


def _is_obsolete(problem: Problem, evidence: Evidence, routing: Routing) -> bool:
    """Whether a problem is about calls that were denied earlier, on a path that no longer exists."""
    if problem.cause != "denied" or problem.failing_per_second:
        return False
    for source in _callers(problem):
        proxies = evidence.proxies_of(source)
        if not proxies or any(proxy.dependencies is None for proxy in proxies):
            return False
        if {problem.service, "*"} & routing.reachable(source, _upstreams(evidence, source)):
            return False
    return True


def _with_routing(
    problem: Problem, evidence: Evidence, routing: Routing, streaks: Sequence[FailureStreak]
) -> Problem:
    """Annotate a problem with the entries that route its failing calls."""
    if problem.level == INFO:
        return problem
    paths = (routing.path(source, _upstreams(evidence, source), problem.service) for source in _callers(problem))
    path = routing.by_recency(key for keys in paths for key in keys)
    own = [item for item in streaks if item.source in _callers(problem) and item.destination == problem.service]
    text, remedy = routing.annotate(path, problem.service, Reason(problem.cause, problem.text, problem.remedy), own)
    return msgspec.structs.replace(problem, text=text, remedy=remedy)


def _declared(evidence: Evidence, access: Access, known: Sequence[Problem]) -> dict[str, DeclaredObject]:
    by_id = {certificate.id: certificate for certificate in certificates(evidence)}
    for objects in (
        Gateways(evidence, access, dict(by_id)).objects(),
        jwt_providers(evidence),
        missing_entries(evidence),
        services(evidence, access, known),
        upstreams(evidence, access),
    ):
        by_id |= {item.id: item for item in objects}
    return by_id | {entry.id: entry for entry in other_entries(evidence, by_id)}


def _merged(known: Sequence[Problem], declared: Iterable[DeclaredObject], access: Access) -> list[Problem]:
    """Merge the known problems with the findings of declared objects, so that each cause is listed once."""
    by_key: dict[tuple[str, ...], Problem] = {}
    denied_pairs = {(caller, item.service) for item in known if item.cause == "denied" for caller in item.callers}
    stopped_services = {item.service for item in known if item.level == STOPPED and item.cause not in _SYMPTOMS}
    for item in declared:
        finding = item.finding
        if finding.level is None or (finding.cause == "denied" and (finding.source, finding.service) in denied_pairs):
            continue
        if finding.cause == "sidecar" and finding.service in stopped_services:
            continue
        key = (finding.source, finding.service) if finding.cause == "denied" else (item.id,)
        location = (finding.service, finding.source, finding.node)
        by_key.setdefault(
            key, Problem(finding.cause, finding.level, finding.text, finding.remedy, *location, object=item.id)
        )
    by_service = {
        item.service: key for key, item in by_key.items() if item.cause in ("not-registered", "sidecar", "upstream")
    }
    affected_nodes = {item.node for item in by_key.values() if item.cause in ("port", "certificate")}
    other_problems = []
    for problem in known:
        callees = (problem.service, *access.targets(problem.service)) if problem.cause in _SYMPTOMS else ()
        if cause := next((by_service[name] for name in callees if name in by_service), None):
            by_key[cause] = _with_callers(by_key[cause], problem)
        elif (problem.cause, problem.level) != ("sidecar", INFO) or not _is_covered(
            problem, affected_nodes, by_service
        ):
            other_problems.append(problem)
    return [*other_problems, *by_key.values()]


def _is_covered(warning: Problem, nodes: Container[str], services: Container[str]) -> bool:
    """Whether a proxy's own warning repeats a finding about one of these nodes or services."""
    return warning.node in nodes or warning.service in services


def _with_callers(cause: Problem, symptom: Problem) -> Problem:
    return msgspec.structs.replace(
        cause,
        level=min(cause.level, symptom.level),
        text=cause.text if cause.callers else f"{cause.text}. Calls from {join_names(symptom.callers)} are failing",
        callers=tuple(sorted({*cause.callers, *symptom.callers})),
        failing_per_second=cause.failing_per_second + symptom.failing_per_second,
    )


def _add_failure(problems: list[Problem], failure: Failure, states: dict[str, ObjectState]) -> bool:
    """Add a sustained failure to the problems, unless it is already explained. Return whether it was added."""
    new_problem = msgspec.structs.replace(failure.problem, object=failure.subject)
    related = [problem for problem in problems if problem.service == new_problem.service and problem.level < INFO]
    if failure.streak.entry:
        if any(problem.object == failure.subject and problem.level == STOPPED for problem in problems):
            return False
    elif (generic_problem := next((item for item in related if item.cause == "errors"), None)) is not None and (
        new_problem.cause == "timeout"
        or (failure.streak.reason == AUTH_UNAVAILABLE.code and generic_problem.callers == new_problem.callers)
    ):
        problems.remove(generic_problem)
    elif (
        failure.is_counted
        or (
            new_problem.cause in ("denied", "token")
            and any(item.cause == "denied" and failure.streak.source in _callers(item) for item in related)
        )
        or (
            new_problem.cause == "protocol"
            and any(item.cause == "protocol" and item.callers == new_problem.callers for item in related)
        )
        or (failure.streak.reason == ABANDONED and any(item.cause in ("errors", "app") for item in related))
        or any(item.level == STOPPED and item.cause != "errors" for item in related)
        or (
            (state := states.get(failure.subject)) is not None
            and state.state == FAILING
            and not failure.streak.destination
        )
    ):
        return False
    problems.append(new_problem)
    return True


def _route_problems(
    errors: Iterable[tuple[Problem, set[str]]], declared: dict[str, DeclaredObject], known: Sequence[Problem]
) -> list[Problem]:
    """Mark the routes whose requests fail, and return those problems that ``known`` does not explain."""
    if not (errors := list(errors)):
        return []
    working = {state.id for state in states_of(declared.values()) if state.state == WORKING}
    explained = {problem.service for problem in known if problem.level < INFO}
    unexplained = []
    for problem, related in errors:
        if problem.object in working:
            if problem.level == STOPPED:
                _mark(declared, problem.object, problem)
            if not related & explained:
                unexplained.append(problem)
    return unexplained


def _mark(declared: dict[str, DeclaredObject], id: str, problem: Problem) -> None:
    """Mark an object as failing, if it is currently considered working."""
    item = declared.get(id)
    if item is not None and item.finding.state == WORKING:
        declared[item.id] = replace(item, finding=failing(problem.cause, problem.text, problem.remedy, None))


def _unobserved(evidence: Evidence) -> Iterator[str]:
    """Yield notes on the proxies that report less detail than this release's proxies do."""
    ready_proxies = [proxy for proxy in evidence.proxies if proxy.ready and proxy.connected is not False]
    if names := sorted({item.service for item in evidence.proxies if item.ready and item.connected is False}):
        yield f"the proxies of {join_names(names)} are not verified: {NOT_CONNECTED}"
    if nodes := sorted({item.node for item in ready_proxies if item.dependencies is None}):
        yield (
            f"the upstreams and listeners on {join_names(nodes)} are not verified: an older release does not report "
            "them"
        )
    unreported = [item for item in ready_proxies if item.dependencies is not None and item.observations is None]
    if names := sorted({item.service for item in unreported if item.report_pending}):
        yield f"the proxies of {join_names(names)} have just connected, and have not sent their first report yet"
    if names := sorted({item.service for item in unreported if not item.report_pending}):
        yield (
            f"the proxies of {join_names(names)} do not report their own failures: they are Envoy or an older release"
        )
