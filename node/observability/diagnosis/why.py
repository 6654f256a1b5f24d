"""The answer of ``lictor why``: the first finding on a path, traced to its root cause. Pure."""

import dataclasses
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from node.observability.diagnosis.advice import Call, Denial
from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import paths as codes
from node.observability.diagnosis.catalog.cluster import CLOCK_SKEW
from node.observability.diagnosis.catalog.names import INTENTION_NAMES_INSTANCE, OTHER_SPELLING_APPLIES, SERVICE_TWINS
from node.observability.diagnosis.declared import LISTENER, object_id
from node.observability.diagnosis.engine import Diagnosis, trace
from node.observability.diagnosis.evidence import Decision, Evidence
from node.observability.diagnosis.findings import NOT_BLOCKED, NOTE, NOTHING, WARNING, Finding, Reason
from node.observability.diagnosis.hops import failing_calls
from node.observability.diagnosis.instances import InstanceStatus
from node.observability.diagnosis.path import Path
from node.observability.diagnosis.rules import paths as rules
from node.observability.diagnosis.rules.calls import ejection, request_tests
from node.observability.diagnosis.rules.gateways import cut_off_gateways
from node.observability.diagnosis.rules.processes import processes, with_process
from node.observability.diagnosis.rules.streaks import concerns, streak_findings
from node.observability.diagnosis.rules.targets import dialed_pods, dropped_datagrams
from node.observability.traffic.merge import time_text
from raftstate.entries.ingress_paths import IngressPath
from raftstate.model.proxy.external_authz import ExternalAuthz
from raftstate.model.proxy.observations import INBOUND, FailureStreak
from raftstate.model.proxy.redirection import UNVERIFIED
from raftstate.model.proxy.sidecar import CALLER_HUNG, CONNECTION_CAUSES, ProbeResult
from raftstate.model.proxy.traffic import DEPRIORITIZED
from raftstate.model.values.clusters import describe_cluster, split_qualified_name
from raftstate.model.values.name_case import name_key
from raftstate.model.values.wording import describe_ports
from raftstate.model.wire import from_fields_of

PATH_REMEDY = "check the logs of the sidecars and gateways on the path, and that no firewall blocks their ports"
"""What ``lictor why`` advises if the only other remedy is to run it."""
_DENIALS = ("denied", "token")
_MISLEADING_NAMES = (SERVICE_TWINS, OTHER_SPELLING_APPLIES, INTENTION_NAMES_INSTANCE)


@dataclass(frozen=True)
class Answer:
    """What blocks a path, if anything does."""

    path: Path
    reason: Reason
    gates: Sequence[str] = ()
    """If nothing does: the settings whose outcome depends on the client."""
    other_failure: str = ""
    """If nothing does: other calls between the two services that keep failing."""
    remarks: Sequence[str] = ()
    """What no probe shows, such as dropped UDP datagrams, misleading names, injected faults and empty subsets."""
    called: Sequence[str] = ()
    """If nothing blocks them: the services that the calls may reach."""


def explain(diagnosis: Diagnosis, path: Path) -> Answer:
    """Return the root cause of the first thing that blocks the calls, or else what was verified."""
    found = [item for item in dropped_datagrams(diagnosis.evidence) if item.subject.source == path.source]
    nodes = {instance.node for instance in (*path.callers, *path.callees) if not instance.cluster}
    services = {"", path.source, *path.called_services}
    found += (
        item
        for item in processes(diagnosis.evidence)
        if item.subject.node in nodes and item.subject.service in services
    )
    keys = set(map(name_key, services))
    about_names = (item for item in diagnosis.findings if item.code in _MISLEADING_NAMES)
    found += (item for item in about_names if name_key(item.subject.service) in keys)
    found += path.empty_subsets.values()  # a failover may hide them
    answer = _explain(diagnosis, _with_reports(diagnosis, path))
    if answer.reason.cause != NOTHING:  # otherwise its text names them
        found += (item for item in request_tests(diagnosis.evidence) if item.subject.service in path.called_services)
    remarks = [f"{item.text}: {item.remedy}" for item in found if item.text not in answer.reason.text]
    remarks += path.verdict.unmatched
    revoked = (item for item in (*path.callers, *path.callees) if item.has_unmatched_revocation)
    remarks += (f"the revocation of {item.id} does not apply: {item.unnamed}" for item in revoked)
    return dataclasses.replace(answer, remarks=remarks)


def _explain(diagnosis: Diagnosis, path: Path) -> Answer:
    if (finding := next(_on_path(diagnosis, path), None)) is not None:
        reason = reason_for(diagnosis, with_process(diagnosis.evidence, finding), path)
        if path.unconfirmed and reason.cause in ("denied", "revoked"):
            doubt = f"Not verified: that the proxies of {path.verdict.service or path.service} enforce this"
            reason = replace(reason, text=f"{reason.text.rstrip('.')}. {doubt} ({path.unconfirmed})")
        return Answer(path, reason)
    if path.routed_to:
        targets = " and ".join(path.routed_to)
        finding = codes.ROUTED_ELSEWHERE(
            service=path.destination, targets=targets, entry=path.routed_by, chain=path.chain
        )
        return Answer(path, reason_for(diagnosis, finding))
    if path.passes_through:
        detail = (
            f"{path.destination} has no sidecars, so the calls leave the mesh, without mTLS or intentions. "
            "Not verified: that its instances accept connections"
        )
        subject = f"calls from {path.source} to {path.destination}"
        return Answer(path, Reason(NOTHING, conclusion(subject, (), "", detail, is_verified=False)))
    gates = [*_gates(diagnosis, path), *path.gates]
    other_failure = _other_failure(diagnosis, path)
    reason = Reason(NOTHING, _success_text(diagnosis, path, gates, other_failure))
    return Answer(path, reason, gates, other_failure, called=sorted(_reached_services(diagnosis.evidence, path)))


def _reached_services(evidence: Evidence, path: Path) -> set[str]:
    if path.request is not None:
        return path.called_services
    return path.called_services | evidence.routing.reachable("", [path.destination])  # by any of the router's routes


def reason_for(diagnosis: Diagnosis, finding: Finding, path: Path | None = None) -> Reason:
    """Describe a finding's root cause, and then its effect. The cause code says where the calls fail."""
    root, is_upstream = diagnosis.causes.get(finding) or trace([*diagnosis.findings, finding])[finding]
    if root.cause == finding.cause and not (is_upstream or finding.code.is_vague or root.streak):
        root = finding  # the same fault, described for this path
    own_cause = finding.why or "errors"
    cause = own_cause if is_upstream or finding.why == "errors" else root.why or own_cause
    text = root.text
    remedy = diagnosis.remedy(root, PATH_REMEDY if root.code.next_step else "")
    if root is not finding and root.text != finding.text:
        text = f"{text.rstrip('.')}. As a result, {finding.text}"
    if ports := _failing_ports(diagnosis, finding):
        text = f"{text.rstrip('.')}. The failing calls go to {describe_ports(ports)}"
    entries: Sequence[tuple[str, str]] = ()
    if path is not None and path.callers and path.has_upstream and cause != "limited" and not is_upstream:
        routing = diagnosis.evidence.routing
        service = finding.subject.service if finding.subject.source == path.source else path.service
        streaks = [item for item in diagnosis.evidence.streaks if _is_between(path, item)]
        entries = routing.path(path.source, [path.destination], service)
        text, remedy = routing.annotate(
            entries, service, Reason(cause, text, remedy), streaks, path.request, path.sent_target
        )
    blamed = [*_blamed(root, path), *_blamed(finding, path), *("/".join(key) for key in entries)]
    call = _denied_call(finding, path) if root.cause in _DENIALS and not is_upstream else None
    blamed += call.own_objects() if call else ()
    reason = Reason(cause, text, remedy, root.code.id, tuple(dict.fromkeys(filter(None, blamed))))
    return from_fields_of(Denial, reason, call=call) if call else reason


def _denied_call(finding: Finding, path: Path | None) -> Call | None:
    """Return the path's call, if it is the one that a finding is about."""
    if path is None or finding.cause not in _DENIALS or path.is_unexported:
        return None
    subject = finding.subject
    is_own = subject.source in ("", path.source) and subject.service in ("", path.verdict.service)
    return path.verdict.call if is_own else None


def _blamed(finding: Finding, path: Path | None) -> Iterator[str]:
    """Yield the objects whose creation, change or deletion may have caused a finding."""
    subject = finding.subject
    kind, _, name = subject.object.partition("/")
    yield f"api-gateway/{name.partition('/')[0]}" if kind == LISTENER else subject.object
    if finding.cause == "not-registered":
        yield f"service/{subject.service}"
    elif finding.cause in _DENIALS:
        source = subject.source
        service = subject.service
        if path is not None and not source:
            source = path.source
            service = path.verdict.service or path.destination
        yield from (f"intention/{caller}/{callee}" for caller in (source, "*") for callee in (service, "*"))
        yield f"service-intentions/{service}"


def _on_path(diagnosis: Diagnosis, path: Path) -> Iterator[Finding]:
    """Yield the findings that break the calls: from the path's own checks, and those of ``lictor status``."""
    evidence = diagnosis.evidence
    yield from rules.blockers(evidence, path)
    services = _reached_services(evidence, path)
    # The path's own checks have found that this port and this instance are allowed.
    reported = [
        item for item in _between(diagnosis, path.source, services) if item.case not in (Case.PORTS, Case.INSTANCE)
    ]
    if path.request is not None:  # only if similar requests fail
        streaks = (item.streak for item in streak_findings(evidence) if item.severity < WARNING)
        is_affected = any(item and _is_between(path, item) and _concerns(path, item) for item in streaks)
        reported = [item for item in reported if (_concerns(path, item.streak) if item.streak else is_affected)]
        reported = [item for item in reported if item.cause != "denied" or _may_deny(evidence, path, item)]
    yield from (item for item in reported if item.streak and item.streak.entry)
    for finding in (*rules.current_failures(evidence, path), *reported):
        ports = _failing_ports(diagnosis, finding)
        if not (path.requested_port and ports) or path.requested_port in ports:
            yield finding
    yield from at_gateway(diagnosis, path.source, {id for route in path.ingress for id in objects_on(route)})
    yield from _between(diagnosis, path.source, {route.auth_service for route in path.ingress} - {""})


def _may_deny(evidence: Evidence, path: Path, denial: Finding) -> bool:
    """Whether recent denials can be of the path's request, although its verdict allows that for two instances."""
    return (
        bool(denial.streak) or evidence.decisions.get((path.source, denial.subject.service)) is Decision.PER_INSTANCE
    )


def _failing_ports(diagnosis: Diagnosis, finding: Finding) -> list[str]:
    """Return the named ports at which a finding's calls fail; none if the service has none, or they are unknown."""
    ports = {calls.port for calls in failing_calls(diagnosis.evidence, [finding])}
    return sorted(port for port in ports if port and not port.isdecimal())


def _between(diagnosis: Diagnosis, source: str, services: Container[str]) -> Iterator[Finding]:
    """Yield what makes a source's calls to these services fail, worst first. That includes deliberate denials."""
    for finding in sorted(diagnosis.findings, key=lambda item: item.severity):
        is_failure = finding.severity < WARNING or (finding.cause == "denied" and bool(finding.failing))
        if is_failure and finding.subject.source == source and finding.subject.service in services:
            yield finding


def objects_on(route: IngressPath) -> tuple[str, str]:
    """Return the IDs of an ingress path's listener and route."""
    listener = object_id(LISTENER, route.gateway, route.listener or f"port {route.port}")
    return listener, object_id(*route.route.split(" ", 1))


def at_gateway(diagnosis: Diagnosis, gateway: str, objects: Container[str]) -> Iterator[Finding]:
    """Yield the problems of a gateway's listeners or routes that depend on neither host nor destination."""
    for finding in sorted(diagnosis.findings, key=lambda item: item.severity):
        is_local = finding.subject.service == diagnosis.causes[finding].root.subject.service == gateway
        if (
            finding.subject.object in objects
            and is_local
            and finding.severity < WARNING
            and finding.cause != "certificate"
        ):
            yield finding


def _is_between(path: Path, streak: FailureStreak) -> bool:
    return streak.source == path.source and streak.destination in path.called_services


def _concerns(path: Path, streak: FailureStreak) -> bool:
    if path.request is None:
        return True
    method, target = path.request
    return concerns(streak, method, target if streak.direction == INBOUND else path.sent_target or target)


def _only_node(path: Path, cluster: str, instance: str) -> str:
    """Return the node of the callee with this ID; empty if several have it. ACLs may hide an ejection's node."""
    nodes = {callee.node for callee in path.callees if (callee.cluster, callee.id) == (cluster, instance)}
    return nodes.pop() if len(nodes) == 1 else ""


def _with_reports(diagnosis: Diagnosis, path: Path) -> Path:
    """Add what the agents and proxies report about the path's instances."""
    evidence = diagnosis.evidence
    callers = rules.proxies_of(evidence, path.callers)
    clocks = {item.subject.node: item.args["output"] for item in diagnosis.findings if item.code is CLOCK_SKEW}
    ejected = {}
    worse = {}
    for item in (item for proxy in callers for item in proxy.ejected if item.service in path.called_services):
        cluster = split_qualified_name(item.service)[1] if path.is_remote else ""
        key = (cluster, item.node or _only_node(path, cluster, item.instance), item.instance)
        if item.cause == DEPRIORITIZED:
            worse[key] = f"does worse than the other instances with calls from {path.source}: {item.reason}"
            continue
        text = f"ejected by a sidecar of {path.source} until {time_text(item.until)[11:19]}: {item.reason}"
        ejected[key] = f"{text}; {ejection(evidence, path.source, item).remedy}" if item.cause else text
    callees = (
        replace(
            callee,
            clock_warning=clocks.get(callee.node, ""),
            ejection_reason=ejected.get((callee.cluster, *callee.key), callee.ejection_reason),
            outlier_reason=worse.get((callee.cluster, *callee.key), ""),
        )
        for callee in path.callees
    )
    # An upstream with another name may route to another cluster.
    is_redirected = path.is_remote and any(
        item.service == path.destination for proxy in callers for item in proxy.needs.upstreams
    )
    return replace(
        path,
        callers=tuple(
            replace(caller, clock_warning=clocks.get(caller.node, ""), alias_error="")  # its own calls do not wait
            for caller in path.callers
        ),
        callees=tuple(callees),
        has_upstream=path.has_upstream or is_redirected,
    )


def authorizers(diagnosis: Diagnosis, path: Path) -> Iterator[tuple[str, ExternalAuthz]]:
    """Yield the external authorization servers on a path, each after the local service that asks it."""
    for service in dict.fromkeys((path.service, *path.routed_to)):
        if not split_qualified_name(service)[1]:
            yield from ((service, server) for server in diagnosis.evidence.routing.external_authz(service))


def _gates(diagnosis: Diagnosis, path: Path) -> Iterator[str]:
    verdict = path.verdict
    if verdict.needs_token and not verdict.audited:
        yield f"JWT in intention {verdict.intention}"
    elif verdict.by_request and not path.request and not verdict.audited:
        yield f"permissions of intention {verdict.intention}"
    yield from (server.description for _, server in authorizers(diagnosis, path))
    if states := {proxy.redirection for proxy in rules.proxies_of(diagnosis.evidence, path.callers)} - {""}:
        yield "the redirection rules" if UNVERIFIED in states else "that the app runs as a redirected user or cgroup"


def _other_failure(diagnosis: Diagnosis, path: Path) -> str:
    evidence = diagnosis.evidence
    others = [
        (item, item.streak) for item in streak_findings(evidence) if item.streak and _is_between(path, item.streak)
    ]
    if others:
        return min(others, key=lambda item: (item[0].severity == NOTE, not item[1].is_regression))[0].text
    for item in dialed_pods(evidence):
        if item.subject.source == path.source and item.subject.service in path.called_services:
            return f"{item.text}: {item.remedy}"
    # Only the caller's cluster knows whether the calls use mesh gateways.
    cut_off = (
        item for item in cut_off_gateways(evidence.traffic.proxies) if item.subject.cluster == path.callers[0].cluster
    )
    return next((item.text for item in cut_off), "") or rules.past_failure(evidence, path)


def conclusion(
    subject: str, gates: Iterable[str], other_failure: str, detail: str = "", *, is_verified: bool = True
) -> str:
    """Describe a path on which no problem was found, without claiming more than was verified."""
    unverified = ", ".join(dict.fromkeys(gates))
    verdict = "no problem was found for" if unverified or other_failure or not is_verified else NOT_BLOCKED
    text = f"{verdict} {subject}{detail and ': '}{detail}"
    if unverified:
        text += f". These depend on the client and are not verified: {unverified}"
    return f"{text}. But {other_failure}" if other_failure else text


def _success_text(diagnosis: Diagnosis, path: Path, gates: Sequence[str], other_failure: str) -> str:
    probed = sum(callee.probe is not None for callee in path.callees)
    detail = (
        f"{probed} of {len(path.callees)} instances were probed"
        if probed
        else "no instance could be probed from here"
    )
    usable = [callee for callee in path.receivers if callee.is_usable]
    if unverified := "; ".join(_unverified(path, usable)):
        detail += f". Not verified: {unverified}"
    if not other_failure and path.remote_gap is not None:
        other_failure = f"one of the targets is unavailable: {path.remote_gap.text}"
    subject = f"calls from {path.source} to {path.destination}"
    text = conclusion(subject, gates, other_failure, detail, is_verified=probed > 0 and not unverified)
    if usable and (cluster := usable[0].cluster) != split_qualified_name(path.destination)[1]:
        text += f". The calls go to {describe_cluster(cluster) if cluster else 'this cluster'}"
    proxies = diagnosis.evidence.traffic.proxies_of(path.destination)
    text += next((f". But {proxy.active_tests}" for proxy in proxies if proxy.active_tests), "")
    if path.verdict.audited:
        text += ". Audit mode is on" + ("" if path.verdict.allowed else f"; without it: {rules.denial(path).text}")
    return text


def _unverified(path: Path, usable: Sequence[InstanceStatus]) -> Iterator[str]:
    """Describe what only another cluster can verify, and a failover that depends on Envoy's unreported ejections."""
    if cluster := path.callers[0].cluster:
        yield f"the caller's side in {describe_cluster(cluster)}, and the path from there"
    elif usable and (first := usable[0]).cluster and (path.request or first.probe is None or first.probe.text):
        yield f"the intentions of {describe_cluster(first.cluster)}"  # a probe is no request, and Envoy ignores it
    for callee, probe in rules.skipped_instances(path) if path.uses_envoy else ():
        if probe.cause and not probe.path_problem:
            yield f"that Envoy has ejected {callee.display_name}; calls may fail each time that it is tried again"
            break


def instance_problems(statuses: Iterable[InstanceStatus], cause: str) -> list[str]:
    """Return the problems of individual instances, even if other instances are usable.

    ``cause`` has already been reported, so probes that failed for that cause are omitted.
    """
    first_problems = ((item, next(filter(None, _problems_of(item, cause)), "")) for item in statuses)
    return [f"{instance.display_name}: {text}" for instance, text in first_problems if text]


def _problems_of(instance: InstanceStatus, reported_cause: str) -> Iterator[str]:
    """Yield an instance's problems, the most basic first. An empty text means that it does not have that one."""
    yield instance.agent_error
    yield instance.sidecar_error
    yield instance.revocation
    yield instance.hang_evidence
    if instance.cluster and instance.maintenance_check is not None:
        yield "it is in maintenance mode"
    if instance.cluster and instance.check_error:
        yield f"it is failing health check {instance.check_error}"
    yield instance.check_error
    if instance.alias_error:
        yield f"it is held back: {instance.alias_error}"
    if (probe := instance.probe) is not None:
        is_callers_fault = probe.cause in ("no-descriptors", CALLER_HUNG)
        if not probe.cause:
            yield probe.path_problem
        elif probe.cause != reported_cause and not is_callers_fault:
            yield "; ".join(filter(None, (_probe_detail(probe), instance.ejection_reason)))
    yield instance.ejection_reason
    yield instance.clock_warning
    yield instance.outlier_reason


def _probe_detail(probe: ProbeResult) -> str:
    """Describe a failed probe briefly, with the mesh gateway if the connection through it failed."""
    is_at_gateway = probe.used_gateway and probe.cause in CONNECTION_CAUSES
    text = f"through {probe.address}: {probe.text}" if is_at_gateway else probe.text
    return f"{text} ({probe.path_problem})" if probe.path_problem else text
