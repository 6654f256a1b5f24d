"""Explains why calls from one service to another fail, for ``lictor why``. Pure.

The facts come from the catalog, health checks, configuration entries, intentions and revocations, and from a probe
sent by the caller's sidecar (`proxy.clusters.probe`).
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile

import msgspec

from node.diagnosis.call_facts import Facts
from node.diagnosis.instance_status import (
    InstanceStatus,
    Reason,
    blockers,
    exited_app,
    health_problem,
    hung_app,
    remote_app_remedy,
)
from node.diagnosis.probe_reasons import probe_detail, probe_reason
from node.diagnosis.remedies import ENVOY_ERRORS_REMEDY, limit_remedy, tests_remedy
from raftstate.model.clusters import describe_cluster, split_qualified_name
from raftstate.model.identity import Identity
from raftstate.model.intention import peer_reference
from raftstate.model.sidecar import CALLER_HUNG, ProbeResult
from raftstate.model.suggestions import most_similar
from raftstate.model.traffic import INJECTED_FAULT

NOTHING = "nothing"
CAUSES = {
    NOTHING: 0,
    "not-registered": 10,
    "agent": 11,
    "sidecar": 12,
    "upstream": 13,
    "route": 14,
    "unhealthy": 15,
    "revoked": 16,
    "denied": 17,
    "clock": 18,
    "certificate": 19,
    "port": 20,
    "app": 21,
    "unclear": 22,
    "errors": 23,
    "limited": 24,
    "outside": 25,
    "token": 26,
    "hidden": 27,
}
"""The causes in the order they are checked, each with its exit status for ``lictor why``."""

_LOCAL_ONLY = "its sidecar or agent runs an older release, which rejects calls between clusters"
ERRORS_MIN = 0.01
"""The lowest error rate that is reported."""


def explain(facts: Facts) -> Reason:
    """Return the first problem that blocks the calls, on the path from the caller to the application."""
    if (reason := first_problem(facts)) is not None:
        return reason
    if facts.routed_to:
        return Reason(
            "route",
            f"calls to {facts.destination} succeed, but go to {' and '.join(facts.routed_to)}: {facts.routed_by} "
            "routes them there",
            f"lictor config chain {shlex.quote(facts.chain)}",
        )
    return Reason(NOTHING, _success_text(facts))


def first_problem(facts: Facts) -> Reason | None:
    """Like `explain`, but return None if the calls succeed, wherever they go."""
    return next(_reasons(facts), None)


def conclusion(
    subject: str, gates: Iterable[str], other_failure: str, detail: str = "", *, is_verified: bool = True
) -> str:
    """Describe a path on which no problem was found, without claiming more than was verified."""
    unverified = ", ".join(dict.fromkeys(gates))
    verdict = "no problem was found for" if unverified or other_failure or not is_verified else "nothing is blocking"
    text = f"{verdict} {subject}{detail and ': '}{detail}"
    if unverified:
        text += f". These depend on the client and are not verified: {unverified}"
    return f"{text}. But {other_failure}" if other_failure else text


def _success_text(facts: Facts) -> str:
    probed = sum(callee.probe is not None for callee in facts.callees)
    probe_summary = (
        f"{probed} of {len(facts.callees)} instances were probed"
        if probed
        else "no instance could be probed from here"
    )
    subject = f"calls from {facts.source} to {facts.destination}"
    usable = [callee for callee in facts.receivers if callee.is_usable]
    if unverified := "; ".join(filter(None, (_unverified_remote_side(facts, usable), _unverified_ejection(facts)))):
        probe_summary += f". Not verified: {unverified}"
    failure = facts.other_failure
    if not failure and facts.remote_problem is not None:
        failure = f"one of the targets is unavailable: {facts.remote_problem.text}"
    text = conclusion(subject, facts.gates, failure, probe_summary, is_verified=probed > 0 and not unverified)
    if usable and (cluster := usable[0].cluster) != split_qualified_name(facts.destination)[1]:
        text += f". The calls go to {describe_cluster(cluster) if cluster else 'this cluster'}"
    if facts.active_tests:
        text += f". But {facts.active_tests}"
    if not facts.verdict.audited:
        return text
    return f"{text}. Audit mode is on" + ("" if facts.verdict.allowed else f"; without it: {_denied(facts).text}")


def _unverified_remote_side(facts: Facts, usable: Sequence[InstanceStatus]) -> str:
    """Describe what only the other cluster can verify; empty if there is nothing."""
    if facts.callers and (cluster := facts.callers[0].cluster):
        return f"the caller's side in {describe_cluster(cluster)}, and the path from there"
    if usable and (callee := usable[0]).cluster and (facts.request or callee.probe is None or callee.probe.text):
        return f"the intentions of {describe_cluster(callee.cluster)}"  # a probe is no request, and Envoy ignores it
    return ""


def _unverified_ejection(facts: Facts) -> str:
    """Describe a failover that depends on Envoy's outlier detection, whose state Envoy does not report."""
    for callee, probe in _skipped_instances(facts) if facts.uses_envoy else ():
        if probe.cause and not probe.path_problem:
            return f"that Envoy has ejected {callee.display_name}; calls may fail each time that it is tried again"
    return ""


def _slow_failover(facts: Facts) -> Iterator[Reason]:
    """Yield the unresponsive instances that the built-in sidecar's calls fail over from.

    A sidecar does not report the ejection of a whole target, so an instance that is not listed may be ejected too.
    """
    for callee, probe in () if facts.uses_envoy else _skipped_instances(facts):
        if probe.timed_out:
            reason = probe_reason(facts, callee, probe)
            delay = "and the instance is ejected" if callee.ejected else "with a delay unless the instance is ejected"
            yield Reason(reason.cause, f"calls fail over, {delay}: {reason.text}", reason.remedy)


def _skipped_instances(facts: Facts) -> Iterator[tuple[InstanceStatus, ProbeResult]]:
    """Yield the healthy instances of the targets before the one that gets the calls, with their probes."""
    receivers = facts.receivers
    for callee in takewhile(lambda callee: callee not in receivers, facts.callees):
        if callee.is_usable and callee.probe is not None:
            yield callee, callee.probe


def _reasons(facts: Facts) -> Iterator[Reason]:
    if facts.remote_caller_problem is not None:
        yield facts.remote_caller_problem
    if facts.hidden_callers is not None:
        yield facts.hidden_callers
    if not facts.callers and facts.is_gateway:
        text = f"the gateway {facts.source} is not running"
        yield Reason("not-registered", text, f"on its host: lictor gateway {shlex.quote(facts.source)}")
    if not facts.callers:
        yield _unregistered(facts.source, facts.services)
    yield from _caller_problems(facts)
    if facts.route_error:
        yield Reason(
            "route",
            f"the configuration entries produce no route to {facts.destination}: {facts.route_error}",
            f"lictor config chain {shlex.quote(facts.chain)}",
        )
    if facts.hidden_callees is not None:
        yield facts.hidden_callees
    if not facts.callees and facts.remote_problem is not None:
        yield facts.remote_problem
    if not facts.callees and not facts.routed_to and not facts.subset:
        yield _unregistered(facts.destination, facts.services)
    if not facts.has_upstream and facts.is_gateway:
        yield Reason(
            "route",
            f"the gateway {facts.source} has no route to {facts.destination}",
            "write an http-route or tcp-route entry; see docs/tasks/ingress.md",
        )
    if not facts.has_upstream:
        yield Reason(
            "upstream",
            f"the sidecar of {facts.source} has no upstream for {facts.destination}",
            f"restart it with -upstreams {shlex.quote(facts.destination)} in addition to its current upstreams "
            "(or add the upstream to its registration), and point the application at the address printed by "
            f"`lictor connect env -service-id {shlex.quote(facts.callers[0].id)}`",
        )
    if facts.is_unreadable:
        yield Reason(
            "upstream",
            f"the transparent proxy of {facts.source} cannot route to {facts.destination}: its ACL token lacks "
            "service:read on that service",
            f'add this rule to the token\'s policy: service "{facts.destination}" {{ policy = "read" }}',
        )
    if facts.uses_envoy and facts.is_external:
        yield Reason(
            "upstream",
            f"the sidecar of {facts.source} is Envoy, which cannot reach external services",
            "replace it with the built-in sidecar: "
            f"lictor connect proxy -sidecar-for {shlex.quote(facts.callers[0].id)}",
        )
    if not facts.callees:
        text = f"calls to {facts.destination} are routed to {_target(facts)}, which has no instances"
        yield Reason("route", text, _empty_target_remedy(facts, facts.subset))
    yield from _callee_problems(facts, facts.callees)
    yield from _older_sidecars(facts)
    if not facts.verdict.allowed and not facts.verdict.audited:
        yield _denied(facts)
    if not facts.verdict.audited:
        yield from _cannot_verify_jwts(facts)
    yield from _failed_probes(facts, facts.receivers)
    yield from _slow_failover(facts)
    yield from _failing_splits(facts)
    yield from (overflow_reason(facts.source, item.service, item.overflow) for item in facts.recent if item.overflow)
    yield from _errors(facts)
    for recent in facts.recent:
        if recent.limited:
            yield Reason("limited", f"429: {recent.limited.rstrip('.')}", limit_remedy(recent.limit_entry))


def _target(facts: Facts) -> str:
    """Describe the services, or the subset, that the calls go to."""
    services = " and ".join(facts.routed_to) or facts.destination
    return f"subset {facts.subset} of {services}" if facts.subset else services


def _empty_target_remedy(facts: Facts, subset: str) -> str:
    advice = f"check that the Filter of subset {subset} matches an instance's Meta or Tags: " if subset else ""
    return f"{advice}lictor config chain {shlex.quote(facts.chain)}"


def hidden(subject: str, permission: str) -> Reason:
    """Return the diagnosis for something that is either absent or hidden from the request's token by ACLs."""
    return Reason(
        "hidden",
        f"this token cannot see {subject}: it needs {permission}",
        "use a token with that permission: -token-file FILE, or LICTOR_HTTP_TOKEN",
    )


def _unregistered(service: str, services: Sequence[str]) -> Reason:
    suggestion = most_similar(service, services)
    hint = f"did you mean {suggestion}? Otherwise, " if suggestion else ""
    if "." in service and not suggestion:
        hint = "if it is a hostname, no Destination matches it: see docs/tasks/egress-control.md. Otherwise, "
    return Reason(
        "not-registered",
        f"{service} is not registered: the catalog has no instance of it",
        f"{hint}on its host: lictor services register -name {shlex.quote(service)} -port PORT",
    )


def _caller_problems(facts: Facts) -> Iterator[Reason]:
    """Yield the first caller's problem, if every caller has one."""
    reasons = [exited_app(caller) or next(blockers(caller, facts.source), None) for caller in facts.callers]
    yield from _first_with_count([reason for reason in reasons if reason is not None] if None not in reasons else [])


def _older_sidecars(facts: Facts) -> Iterator[Reason]:
    """Yield a problem if the calls cross clusters, and no sidecar at the local end supports that."""
    for local, remote in ((facts.callers, facts.callees), (facts.callees, facts.callers)):
        running = [item for item in local if not (item.agent or item.sidecar)]
        if running and all(item.local_only for item in running) and all(item.cluster for item in remote):
            first = running[0]
            text = f"{first.display_name}: {_LOCAL_ONLY}"
            yield Reason("sidecar", text, f"upgrade Lictor on {first.node}, and restart the agent and the sidecar")


def _failing_splits(facts: Facts) -> Iterator[Reason]:
    """Yield the problems of each failing part of a traffic split, such as a canary."""
    for share in facts.shares if len(facts.shares) > 1 else ():
        callees = facts.active_callees(share)
        routed = f"{share.percent:g} % of the calls to {facts.destination} are routed to {share.where}"
        if not callees:
            yield Reason("route", f"{routed}, which has no instances", _empty_target_remedy(facts, share.subset))
        for reason in (*_callee_problems(facts, callees), *_failed_probes(facts, callees)):
            yield Reason(reason.cause, f"{routed}: {reason.text}", reason.remedy)


def _errors(facts: Facts) -> Iterator[Reason]:
    """Yield recent failures of real calls, which probes do not reveal."""
    for recent in facts.recent:
        if recent.token:
            text = f"{recent.service} rejects requests from {facts.source}: {recent.token.rstrip('.')}"
            lacks_keys = "keys are unavailable" in recent.token
            remedy = (
                "fix the jwt-provider that lictor status reports"
                if lacks_keys
                else "send a valid JWT with each request"
            )
            yield Reason("token", text, f"{remedy}; see docs/tasks/jwt.md")
        if recent.errors >= ERRORS_MIN * recent.calls > 0:
            error_rate = f"{100 * recent.errors / recent.calls:.0f} %"
            command = f"lictor tap {shlex.quote(recent.service)} -status 5xx"
            remedy = f"check the application's log, and watch the failing requests: {command}"
            if recent.uses_envoy:
                remedy = ENVOY_ERRORS_REMEDY
            remedy = remote_app_remedy(recent.service) or remedy
            when = "failed in the last few minutes" if recent.is_past else "are failing"
            yield Reason(
                "errors",
                f"{error_rate} of the calls from {facts.source} to {recent.service} "
                f"{when}; last error: {recent.last_error}",
                tests_remedy(recent.service) if recent.failure_reason == INJECTED_FAULT else remedy,
            )


def overflow_reason(source: str, destination: str, detail: str) -> Reason:
    """Return the diagnosis for calls that one of the caller's circuit breakers rejects or delays."""
    return Reason(
        "limited",
        f"calls from {source} to {destination} exceed a circuit breaker limit: {detail}",
        "find out why so many calls are open, or raise the limit in UpstreamConfig (or in the upstream's "
        f"registration): lictor config read -kind service-defaults -name {shlex.quote(source)}",
    )


def _callee_problems(facts: Facts, callees: Sequence[InstanceStatus]) -> Iterator[Reason]:
    """Yield the first callee's problem, if every callee has one that prevents calls."""
    reasons = []
    for callee in callees:
        reason = exited_app(callee) or next(blockers(callee, (facts.routed_to or (facts.destination,))[0]), None)
        if reason is None and callee.hung:
            reason = hung_app(callee.display_name, callee.hung)
        if reason is None and (reason := health_problem(callee, facts.destination)) is not None:
            outcome = "fail" if all(item.maintenance for item in callees) else "go to the unhealthy ones"
            text = f"{_target(facts)} has no healthy instance, so calls {outcome}: {reason.text}"
            reason = msgspec.structs.replace(reason, text=text)
        if reason is None:
            return
        reasons.append(reason)
    yield from _first_with_count(reasons)


def _first_with_count(found: list[Reason]) -> Iterator[Reason]:
    if found:
        first = found[0]
        others = f" (and {len(found) - 1} more with a problem)" if len(found) > 1 else ""
        yield Reason(first.cause, first.text + others, first.remedy)


def _denied(facts: Facts) -> Reason:
    caller, verdict = Identity.named(facts.source), facts.verdict
    source = peer_reference(caller.peer, caller.service) if facts.callers[0].cluster else facts.source
    destination = verdict.service or (facts.routed_to or (facts.destination,))[0]
    if facts.is_unexported:
        remedy = f"add {caller.peer} to its Consumers in the exported-services entry"
        return Reason("denied", f"denied: {destination} is not exported to peer {caller.peer}", remedy)
    if not verdict.intention:
        return Reason(
            "denied",
            f"denied: no intention allows {source} to call {destination}",
            f"lictor intentions create -from {shlex.quote(source)} -to {shlex.quote(destination)}",
        )
    if verdict.by_request:
        return Reason(
            "denied",
            f"{facts.request or 'the call'} is denied by the permissions of intention {verdict.intention}: "
            f"{verdict.reason}",
            f"add a permission to it: lictor intentions get {shlex.join(verdict.intention.split(' => '))}",
        )
    flags = " -replace" if verdict.intention == f"{source} => {destination}" else ""
    return Reason(
        "denied",
        f"denied by intention {verdict.intention}",
        f"lictor intentions create -from {shlex.quote(source)} -to {shlex.quote(destination)}{flags}",
    )


def _cannot_verify_jwts(facts: Facts) -> Iterator[Reason]:
    """Yield the first callee's problem, if no callee can verify JWTs."""
    if all(callee.jwt_error for callee in facts.callees):
        description = f"rejects requests because intention {facts.verdict.intention} requires a JWT"
        remedy = "upgrade Lictor on {}, and restart the sidecar"
        yield from _first_with_count(
            [
                Reason(
                    "denied", f"{callee.display_name} {description}: {callee.jwt_error}", remedy.format(callee.node)
                )
                for callee in facts.callees
            ]
        )


def _failed_probes(facts: Facts, callees: Sequence[InstanceStatus]) -> Iterator[Reason]:
    """Yield the first failed probe, if no probe of a usable instance succeeded."""
    probed = [callee for callee in callees if callee.probe is not None and not (callee.failing or callee.revoked)]
    if not probed or any(item.probe is not None and not item.probe.cause for item in probed):
        return
    probes = [(item, item.probe) for item in probed if item.probe is not None]
    for reason in _first_with_count([probe_reason(facts, item, probe) for item, probe in probes]):
        text = reason.text + (f" ({problem})" if (problem := probes[0][1].path_problem) else "")
        has_other_target = any(item.is_usable and item not in callees for item in facts.callees)
        if (
            facts.uses_envoy
            and has_other_target
            and len(facts.shares) == 1
            and not problem
            and reason.cause != "denied"
        ):
            text += ". Envoy does not fail over from this target until a health check fails"
        yield Reason(reason.cause, text, reason.remedy)


def instance_problems(statuses: Iterable[InstanceStatus], cause: str) -> list[str]:
    """Return the problems of individual instances, even if other instances are usable.

    ``cause`` has already been reported, so probes that failed for that cause are omitted.
    """
    problems = []
    for instance in statuses:
        omitted = ("", cause, "no-descriptors", CALLER_HUNG)  # the last two are problems of the caller
        probe, failing = instance.probe, instance.failing
        descriptions = (
            instance.agent,
            instance.sidecar,
            instance.revoked,
            _LOCAL_ONLY if instance.local_only else "",
            instance.hung,
            "it is in maintenance mode" if instance.maintenance is not None and instance.cluster else "",
            f"it is failing health check {failing}" if failing and instance.cluster else failing,
            instance.jwt_error,
            "; ".join(filter(None, (probe_detail(probe), instance.ejected)))
            if probe is not None and probe.cause not in omitted
            else "",
            probe.path_problem if probe is not None and not probe.cause else "",
            instance.ejected,
            instance.clock,
        )
        if text := next(filter(None, descriptions), ""):
            problems.append(f"{instance.display_name}: {text}")
    return problems
