"""Explains why calls from one service to another fail, for ``lictor why``. Pure.

The facts come from the catalog, health checks, configuration entries, intentions and revocations, and from a probe
sent by the caller's sidecar (`proxy.clusters.probe`).
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence

import msgspec

from node.mesh.instance_status import (
    InstanceStatus,
    Reason,
    blockers,
    exited_app,
    health_problem,
    hung_app,
    remote_allow_remedy,
    remote_app_remedy,
)
from raftstate.model.clusters import describe_cluster, qualified_name, split_qualified_name
from raftstate.model.identity import Identity
from raftstate.model.intention import peer_reference
from raftstate.model.sidecar import ProbeResult
from raftstate.model.suggestions import most_similar
from raftstate.model.traffic import INJECTED_FAULT
from raftstate.model.wire import Wire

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
}
"""The causes in the order they are checked, each with its exit status for ``lictor why``."""

CLOCK_REMEDY = "correct that host's clock, preferably with NTP"
ENVOY_ERRORS_REMEDY = (
    "check that the application is running and listens on its registered port, and check its log and Envoy's log"
)
"""The remedy for failing calls to a service behind Envoy, which cannot be tapped."""
_LOCAL_ONLY = "its sidecar or agent runs an older release, which rejects calls between clusters"
ERRORS_MIN = 0.01
"""The lowest error rate that is reported."""


class Share(Wire, frozen=True):
    """One part of a traffic split."""

    percent: float
    where: str
    """A description of the target."""
    callees: frozenset[tuple[str, str]] = frozenset()
    """Node and id of the instances that these calls may go to."""
    subset: str = ""


class Verdict(Wire, frozen=True):
    """The intentions' decision on the call."""

    allowed: bool = True
    intention: str = ""
    """The matching intention, such as ``web => api``; empty if there is none."""
    by_request: bool = False
    """Whether the intention has L7 permissions, which are evaluated for each request."""
    reason: str = ""
    needs_token: bool = False
    """Whether the intention requires a JWT. Sidecars of an older release reject such requests."""
    audited: bool = False
    """Whether the service is in audit mode, which allows calls that the intentions deny."""


class RecentCalls(Wire, frozen=True):
    """The recent results of calls to a service."""

    service: str
    calls: float = 0.0
    errors: float = 0.0
    is_past: bool = False
    """True if there is no current traffic; the counts then cover the last few minutes."""
    last_error: str = ""
    """A description of the most recent failure, such as ``api-1 responded with 500``."""
    limited: str = ""
    """A description of the rate limit that is currently rejecting requests."""
    token: str = ""
    """Why the last request was rejected, if its JWT was the reason."""
    failure_reason: str = ""
    """The reason code for ``last_error``."""
    limit_entry: tuple[str, ...] = ()
    """The kind and name of the entry that sets ``limited``."""
    uses_envoy: bool = False
    """Whether the service has an Envoy sidecar."""
    overflow: str = ""
    """A description of the caller's circuit breaker that is currently rejecting calls."""


class Facts(Wire, frozen=True):
    """Everything known about the calls from one service to another."""

    source: str
    destination: str
    services: tuple[str, ...] = ()
    """Names in the catalog."""
    callers: tuple[InstanceStatus, ...] = ()
    is_gateway: bool = False
    """Whether the caller is an API gateway, which calls on behalf of clients outside the mesh."""
    has_upstream: bool = True
    """Whether the caller has an upstream (or, for a gateway, a listener) that routes to the destination."""
    is_unreadable: bool = False
    """Whether the caller relies on the transparent proxy, but its ACL token may not read the destination."""
    route_error: str = ""
    """Why the configuration entries produce no route for the calls."""
    routed_to: tuple[str, ...] = ()
    """The services that the calls are routed to; empty if they all go to the destination."""
    routed_by: str = ""
    """The entry that routes them there."""
    subset: str = ""
    """The subset that calls go to, if there is exactly one."""
    callees: tuple[InstanceStatus, ...] = ()
    """Instances that calls may go to."""
    is_external: bool = False
    """Whether the callees are terminating gateways for an external service."""
    shares: tuple[Share, ...] = ()
    """How the calls are split; empty if the query names a single instance."""
    verdict: Verdict = Verdict()
    recent: tuple[RecentCalls, ...] = ()
    active_tests: str = ""
    """A description of the fault injection and mirroring that a ``request-tests`` entry enables for the callee."""
    request: str = ""
    """The request, such as ``GET /x``; empty for a TCP connection."""
    uses_envoy: bool = False
    """Whether all of the caller's sidecars are Envoy."""
    gates: tuple[str, ...] = ()
    """The settings on the path whose outcome depends on the client, so that probes cannot verify them."""
    other_failure: str = ""
    """A description of calls between the two services that keep failing, but do not block this one."""
    remote_problem: Reason | None = None
    """Why a target in another cluster has no instances."""
    is_unexported: bool = False
    """Whether the source is in a peer to which the destination is not exported."""
    remote_caller_problem: Reason | None = None
    """Why a source in another cluster is not trusted."""

    @property
    def chain(self) -> str:
        """The destination's name in configuration entries."""
        return split_qualified_name(self.destination)[0] if self.is_remote else self.destination

    @property
    def is_remote(self) -> bool:
        """Whether any target is in another cluster."""
        return self.remote_problem is not None or any(callee.cluster for callee in self.callees)

    @property
    def called_services(self) -> set[str]:
        """The names under which proxies report these calls, including those that fail over to another cluster."""
        names = {self.destination, *self.routed_to}
        return names | {
            qualified_name(self.destination, callee.cluster)
            for callee in self.callees
            if not (self.routed_to or split_qualified_name(self.destination)[1])
        }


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
    usable = [callee for callee in facts.callees if not (callee.agent or callee.sidecar or callee.failing)]
    if remote := _unverified_remote_side(facts, usable):
        probe_summary += f". Not verified: {remote}"
    text = conclusion(subject, facts.gates, facts.other_failure, probe_summary, is_verified=probed > 0 and not remote)
    if usable and usable[0].cluster and not split_qualified_name(facts.destination)[1]:
        text += f". The calls go to {describe_cluster(usable[0].cluster)}"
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


def _reasons(facts: Facts) -> Iterator[Reason]:
    if facts.remote_caller_problem is not None:
        yield facts.remote_caller_problem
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
    yield from _failed_probes(facts, facts.callees)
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
        callees = [callee for callee in facts.callees if (callee.node, callee.id) in share.callees]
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


def tests_remedy(service: str) -> str:
    """Return how to stop a service's fault injection and mirroring, by deleting its ``request-tests`` entry."""
    return f"to stop the test early: lictor config delete -kind request-tests -name {shlex.quote(service)}"


def limit_remedy(entry: Sequence[str]) -> str:
    """Return how to raise a rate limit. ``entry``: the kind and name of its entry, if known."""
    command = f": lictor config read -kind {shlex.quote(entry[0])} -name {shlex.quote(entry[-1])}" if entry else ""
    return f"if the limit is too low, raise it{command}"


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
            text = f"{_target(facts)} has no healthy instance, so calls go to the unhealthy ones: {reason.text}"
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
    destination = (facts.routed_to or (facts.destination,))[0]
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
    yield from _first_with_count(
        [_probe_reason(facts, item, item.probe) for item in probed if item.probe is not None]
    )


_CERTIFICATE_CAUSES = frozenset(
    (
        "certificate",
        "expired-certificate",
        "untrusted-certificate",
        "no-certificate",
        "trust-domain",
        "peer-rejects-us",
    )
)
EGRESS_REMEDY = (
    "check the external service, its settings in the terminating-gateway entry, and any -forward-proxy "
    "flags; see docs/tasks/egress.md"
)
_PORT_CAUSES = frozenset(
    ("refused", "timeout", "closed", "lost", "plain-text", "tls", "tls-version", "wrong-identity")
)


def _probe_reason(facts: Facts, callee: InstanceStatus, probe: ProbeResult) -> Reason:
    clock_skew = next((side.clock for side in (*facts.callers, callee) if side.clock), "")
    if probe.cause in _CERTIFICATE_CAUSES and clock_skew:
        return Reason("clock", f"{clock_skew} ({probe.text})", CLOCK_REMEDY)
    if callee.cluster and probe.cause in ("peer-rejects-us", "app-down", "unusable-answer"):
        text, where = (
            f"{callee.display_name} does not accept the call: {probe.text}",
            describe_cluster(callee.cluster),
        )
        if probe.cause != "peer-rejects-us":
            return Reason("app", text, f"check the application in {where}")
        return Reason(
            "certificate", text, f"in {where}, check the link, and that the sidecar supports other clusters"
        )
    if probe.cause in _CERTIFICATE_CAUSES and callee.cluster:
        text = f"{facts.source} does not accept the certificate of {callee.display_name}: {probe.text}"
        return Reason("certificate", text, "restart its sidecar if that runs an older release: lictor sidecars")
    if probe.cause in _CERTIFICATE_CAUSES:
        return Reason(
            "certificate",
            f"certificate verification failed between {facts.source} and {callee.display_name}: {probe.text}",
            "check that both agents can reach a server to renew certificates, and that their clocks agree: "
            "lictor check",
        )
    if probe.cause == "revoked" and callee.cluster:
        remedy = f"check the revoked identities of {describe_cluster(callee.cluster)}, and of this cluster"
        return Reason("revoked", f"{callee.display_name} does not accept the call: {probe.text}", remedy)
    if probe.cause == "revoked":
        return Reason(
            "revoked", f"{callee.display_name} does not accept the call: {probe.text}", "lictor identity list"
        )
    if probe.cause == "no-descriptors":
        text = f"the proxy of {facts.source} cannot open a connection to {probe.address}: {probe.text}"
        return Reason("sidecar", text, "check its log, its open file limit, and its host's free ports and memory")
    if probe.cause == "too-many-streams":
        service = (facts.routed_to or (facts.destination,))[0]
        remedy = limit_remedy(() if callee.cluster else ("service-defaults", service))
        return Reason("limited", f"{callee.display_name} does not accept the call: {probe.text}", remedy)
    if probe.cause == "not-relayed":
        text = f"the sidecar of {callee.display_name} cannot be reached through {probe.address}: {probe.text}"
        return Reason(
            "port",
            text,
            "check the mesh gateways of both clusters with lictor status, and the firewall between them",
        )
    if probe.cause == "no-gateway":
        text = f"{callee.display_name} is reached through mesh gateways, but {probe.text}"
        return Reason("port", text, "start a mesh gateway in each cluster; see docs/tasks/mesh-gateways.md")
    if probe.cause in _PORT_CAUSES:
        return Reason(
            "port",
            f"the sidecar of {callee.display_name} cannot be reached at {probe.address}: {probe.text}",
            f"allow traffic to {probe.address} from the hosts of {facts.source}, and check that no other "
            "process listens there",
        )
    if probe.cause == "app-down" and facts.is_external:
        return Reason(
            "outside",
            f"the gateway {callee.display_name} cannot reach {(facts.routed_to or (facts.destination,))[0]}: "
            f"{probe.text}",
            EGRESS_REMEDY,
        )
    if probe.cause == "app-down":
        return Reason(
            "app",
            f"the application {callee.display_name} is not accepting connections: {probe.text}",
            "start the application, and check that it listens on the registered port: lictor catalog instances "
            f"{shlex.quote((facts.routed_to or (facts.destination,))[0])}",
        )
    if probe.cause == "unusable-answer" and facts.is_external:
        remedy = f"if it expects TLS, set its CAFile and SNI; otherwise {EGRESS_REMEDY}"
        return Reason("outside", f"{facts.destination} is reachable, but {probe.text}", remedy)
    if probe.cause == "unusable-answer":
        service = (facts.routed_to or (facts.destination,))[0]
        return Reason(
            "app",
            f"the application {callee.display_name} sent {facts.source} no valid response: {probe.text}",
            "check the application's log, and that it uses the declared protocol: lictor config read -kind "
            f"service-defaults -name {shlex.quote(service)}",
        )
    if probe.cause == "denied" and callee.cluster:
        service = split_qualified_name((facts.routed_to or (facts.destination,))[0])[0]
        remedy = remote_allow_remedy(facts.source, qualified_name(service, callee.cluster))
        return Reason("denied", f"denied by {callee.display_name}: {probe.text}", remedy)
    if probe.cause == "denied":
        return Reason(
            "denied",
            f"denied by {callee.display_name}: {probe.text}",
            f"lictor intentions match {shlex.quote(facts.destination)}",
        )
    return Reason(
        "unclear", f"{callee.display_name} does not accept the call: {probe.text}", "check the log of its sidecar"
    )


def instance_problems(statuses: Iterable[InstanceStatus], cause: str) -> list[str]:
    """Return the problems of individual instances, even if other instances are usable.

    ``cause`` has already been reported, so probes that failed for that cause are omitted.
    """
    problems = []
    for instance in statuses:
        omitted = ("", cause, "no-descriptors")  # the last is a problem of the caller
        detail = instance.probe.text if instance.probe is not None and instance.probe.cause not in omitted else ""
        descriptions = (
            instance.agent,
            instance.sidecar,
            instance.revoked,
            _LOCAL_ONLY if instance.local_only else "",
            instance.hung,
            instance.failing,
            instance.jwt_error,
            detail,
            instance.ejected,
            instance.clock,
        )
        if text := next(filter(None, descriptions), ""):
            problems.append(f"{instance.display_name}: {text}")
    return problems
