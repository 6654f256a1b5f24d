"""The rules for instances, and for what their proxies report about themselves."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from node.observability.diagnosis.cases import Case
from node.observability.diagnosis.catalog import configuration
from node.observability.diagnosis.catalog import instances as codes
from node.observability.diagnosis.declared import SERVICE, object_id
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import DEGRADED, STOPPED, WARNING, Finding, first_of
from node.observability.diagnosis.instances import NODE_MAINTENANCE, InstanceStatus, proxied_id
from node.observability.diagnosis.rules import EXPIRY_WARNING_S, complete_rule, one_line, rule
from node.observability.diagnosis.rules.processes import with_process
from node.observability.traffic.merge import time_text
from node.observability.traffic.snapshot import ProxyState
from raftstate.model.proxy.permissive import merged_callers
from raftstate.model.proxy.redirection import LOOP, MISSING, UNVERIFIED
from raftstate.model.proxy.sidecar_facts import DownReason
from raftstate.model.rows.catalog import ALIAS_CHECK_SUFFIX, ALL_GATEWAYS, CRITICAL, GATEWAYS, SIDECAR_CHECK
from raftstate.model.values.clusters import describe_cluster
from raftstate.model.values.pods import SYNC_PREFIX
from raftstate.model.values.wording import join_names

DEPENDS_ON_FAILOVER = "Until an instance is reachable, calls depend on the failover targets"
_NOT_UP_YET = (
    codes.APP_EXITED,
    codes.APP_DETACHED,
    codes.SIDECAR_DOWN,
    codes.GATEWAY_DOWN,
    codes.CHECK_FAILING,
    codes.POD_NOT_READY,
)
"""What an instance looks like while it starts."""
_CANNOT_START = (DownReason.PORT_TAKEN, DownReason.START_FAILED, DownReason.NO_TOKEN)


def cannot_call(instance: InstanceStatus, service: str, *, is_gateway: bool = False) -> Finding | None:
    """Return what prevents an instance from making or receiving any call."""
    args = _about(instance, service)

    if instance.agent_error:
        return codes.INSTANCE_AGENT_DOWN(output=instance.agent_error, **args)
    if instance.lacks_gateway and instance.linked_gateways:
        return codes.EXTERNAL_GATEWAY_DOWN(gateway=instance.linked_gateways[0], **args)
    if instance.lacks_gateway and instance.kubernetes_object:
        return codes.POD_WITHOUT_SIDECAR(**args)
    if instance.lacks_gateway:
        return codes.EXTERNAL_WITHOUT_GATEWAY(**args)
    if instance.kubernetes_object and instance.sidecar_error:
        cause = f". The pod is not ready: {instance.unready_reason}" if instance.unready_reason else ""
        return codes.POD_SIDECAR_DOWN(output=instance.sidecar_error + cause, **_object(instance), **args)
    if instance.token_error:
        return codes.TOKEN_REJECTED(
            case=Case.SHARED if instance.is_shared else Case.USUAL, error=instance.token_error, **args
        )
    if instance.sidecar_error:
        return _sidecar_down(instance, service, is_gateway=is_gateway)
    if instance.revocation:
        node_flags = ("-node", instance.node) if instance.is_revoked_on_node else ()
        flags = ("-service", service) if instance.is_service_revoked else ("-service-id", instance.id, *node_flags)
        return codes.IDENTITY_REVOKED(revocation=instance.revocation, flags=flags, **args)
    return None


def _sidecar_down(instance: InstanceStatus, service: str, *, is_gateway: bool) -> Finding:
    args: dict[str, Any] = _about(instance, service) | {
        "output": instance.sidecar_error,
        "restart": instance.restart_command,
    }
    if instance.down_reason is DownReason.DETACHED:
        case = Case.NETNS if instance.namespace_flags[:1] == ("-netns",) else Case.USUAL
        return codes.APP_DETACHED(case=case, **args)
    if instance.down_reason in _CANNOT_START:
        return codes.SIDECAR_DOWN(case=Case.of(instance.down_reason), **args)
    if instance.is_shared:
        return codes.SIDECAR_DOWN(case=Case.SHARED, **args)
    if is_gateway:
        return codes.GATEWAY_DOWN(case=_restart_case(instance), **args)
    is_app_down = bool(instance.check_error) and instance.maintenance_check is None and not instance.check_did_not_run
    if is_app_down and instance.down_reason is not DownReason.HUNG:
        case = Case.NOMAD if instance.id.startswith("_nomad-") else Case.USUAL
        command = f": {instance.restart_command}" if instance.namespace_flags else ""
        return codes.APP_EXITED(case=case, check=instance.check_error, command=command, **args)
    return codes.SIDECAR_DOWN(case=_restart_case(instance), **args)


def _restart_case(instance: InstanceStatus) -> Case:
    if not instance.restart_command:
        return Case.UNREGISTERED
    if instance.down_reason is DownReason.HUNG:
        return Case.HUNG
    return Case.ENVOY if instance.uses_envoy else Case.USUAL


def unhealthy(instance: InstanceStatus, service: str) -> Finding | None:
    """Return why an instance whose sidecar runs does not serve calls well."""
    args: dict[str, Any] = _about(instance, service) | {"place": describe_cluster(instance.cluster)}
    if instance.hang_evidence:
        return codes.APP_HUNG(evidence=instance.hang_evidence, **args)
    if (check := instance.maintenance_check) is not None:
        if instance.cluster:
            return codes.IN_MAINTENANCE(case=Case.REMOTE, reason="", **args)
        case = Case.NODE if check.check_id == NODE_MAINTENANCE else Case.USUAL
        reason = f": {one_line(check.notes) or 'no reason given'}"
        return codes.IN_MAINTENANCE(case=case, reason=reason, **args)
    if instance.kubernetes_object and instance.unready_reason:
        return codes.POD_NOT_READY(reason=instance.unready_reason, **_object(instance), **args)
    if instance.check_error:
        return codes.CHECK_FAILING(case=_check_case(instance), check=instance.check_error, **args)
    return None


def _check_case(instance: InstanceStatus) -> Case:
    if instance.cluster:
        return Case.REMOTE
    if instance.check_did_not_run:
        return Case.NO_DESCRIPTORS
    if instance.failing_check_name == SIDECAR_CHECK:
        return Case.PROXY
    return Case.EXTERNAL if instance.is_external else Case.USUAL


def _object(instance: InstanceStatus) -> dict[str, Any]:
    return dict(zip(("kind", "namespace", "name"), instance.kubernetes_object, strict=True))


def _about(instance: InstanceStatus, service: str) -> dict[str, Any]:
    return {"service": service, "node": instance.node, "id": instance.id, "instance": instance.display_name}


@rule
def unavailable_instances(evidence: Evidence) -> Iterator[Finding]:
    """The services and gateways with instances that are down.

    This is only a warning while other instances serve, while the instances start, or while the agent of a gateway
    or of a service that nobody looks up may be restarting. Failing calls raise it.
    """
    reporting_nodes = {proxy.node for proxy in evidence.traffic.proxies}
    for service, rows in evidence.instances.items():
        kind = next((row.service.kind for row in rows if row.service.kind in ALL_GATEWAYS), "")
        statuses = evidence.statuses_of(service)
        down = [item for item in statuses if not item.is_usable]
        if not down or service in evidence.sync_nodes:
            continue
        down.sort(key=lambda item: (bool(item.agent_error), not item.check_error, item.key))
        reported = {proxy.key: proxy.starting for proxy in evidence.traffic.proxies_of(service)}
        findings = {item.key: with_process(evidence, _unavailable(item, service, kind)) for item in down}
        # A proxy that its agent has not reported yet was registered a moment ago.
        starting = {
            item.key
            for item in down
            if findings[item.key].code in _NOT_UP_YET
            and item.down_reason not in _CANNOT_START
            and findings[item.key].case is not Case.REPORTED
            and reported.get(item.key, bool(item.restart_command) and item.node in reporting_nodes)
        }
        first = min(down, key=lambda item: item.key in starting)
        finding = findings[first.key]
        name = f"the gateway {service}" if kind else service
        finding = replace(finding, subject=replace(finding.subject, object=object_id(kind or SERVICE, service)))
        has_port = any(row.service.port for row in rows)
        if first.key in starting:
            if finding.code is codes.CHECK_FAILING and not first.check_did_not_run:
                finding = replace(finding, case=Case.STARTING)
            yield replace(finding, severity=WARNING).within(
                f"{len(down)} of {len(statuses)} instances of {name} are starting"
            )
        elif len(down) < len(statuses):
            state = "down" if kind else "unavailable"
            yield replace(finding, severity=WARNING).within(
                f"{len(down)} of {len(statuses)} instances of {name} are {state}"
            )
        elif first.agent_error and first.key in reported and (kind or not has_port):  # proxies outlive their agents
            yield replace(finding, severity=WARNING)
        elif kind and first.agent_error:  # it may still be serving
            yield configuration.GATEWAY_UNVERIFIED(object=finding.subject.object, **_about(first, service))
        elif kind:
            yield finding if first.token_error else finding.within(f"{name} is down")
        elif has_port and (remote := evidence.routing.remote_targets(service)):
            context = f"no local instance of {service} is available, so calls depend on {join_names(remote)}"
            yield replace(finding, severity=WARNING).within(context)
        else:
            yield replace(finding, others=len(down) - 1).within(_impact(finding, first, down, has_port=has_port))


@rule
def starting_applications(evidence: Evidence) -> Iterator[Finding]:
    """The instances that callers avoid because their applications have not listened yet.

    If that is true of all instances, the service may be a mere client. So it counts only as somebody's upstream.
    """
    upstreams = evidence.upstreams()
    for service, sidecars in evidence.endpoints.items():
        outputs = {
            (row.node.node, proxied_id(row)): check.output
            for row in sidecars
            for check in row.checks
            if check.status == CRITICAL and check.check_id.endswith(ALIAS_CHECK_SUFFIX)
        }
        usable = [item for item in evidence.statuses_of(service) if item.is_usable] if outputs else []
        waiting = [item for item in usable if item.key in outputs]
        findings = [
            codes.APP_STARTING(output=one_line(outputs[item.key]), **_about(item, service)) for item in waiting
        ]
        if 0 < len(waiting) < len(usable):
            yield first_of(findings)
        elif waiting and service in upstreams:
            yield first_of(findings).within(f"no application of {service} has listened yet")


def _impact(finding: Finding, instance: InstanceStatus, down: Sequence[InstanceStatus], *, has_port: bool) -> str:
    """Describe what it means for a service that all of its instances are down. The finding is about ``instance``."""
    service = finding.subject.service
    fails_check = finding.cause == "unhealthy" and not instance.unready_reason
    if fails_check or instance.keeps_serving:
        return f"no instance of {service} is healthy"  # a caller may still use them as a last resort
    if finding.cause == "sidecar" and not has_port:
        return f"{service} cannot reach its upstreams"
    nodes = sorted({item.node for item in down if item.agent_error and not item.check_error})
    if nodes:  # sidecars outlive their agents
        return f"calls to {service} fail unless its sidecars on {join_names(nodes)} still run"
    return f"nobody can call {service}"


def _unavailable(instance: InstanceStatus, service: str, gateway_kind: str) -> Finding:
    if gateway_kind and instance.token_error and not instance.agent_error:
        is_ingress = gateway_kind in GATEWAYS
        effect = "serves its last known routes for as long as it runs" if is_ingress else "rejects calls"
        return codes.GATEWAY_TOKEN_REJECTED(
            DEGRADED if is_ingress else STOPPED,
            error=instance.token_error,
            effect=effect,
            **_about(instance, service),
        )
    finding = cannot_call(instance, service, is_gateway=bool(gateway_kind)) or unhealthy(instance, service)
    assert finding is not None  # it is not usable
    return finding


@complete_rule
def stopped_syncs(evidence: Evidence) -> Iterator[Finding]:
    """The Kubernetes clusters whose synced instances nobody updates. Their node and their sync share a name."""
    for name in evidence.sync_nodes:
        statuses = evidence.statuses_of(name)
        if name not in evidence.services or (statuses and not any(item.is_usable for item in statuses)):
            reasons = (f"{item.display_name}: {item.agent_error or item.check_error}" for item in statuses)
            yield codes.SYNC_DOWN(
                name=name.removeprefix(SYNC_PREFIX), node=name, reason=next(reasons, "none of its pods is running")
            )


@rule
def waiting_rollouts(evidence: Evidence) -> Iterator[Finding]:
    """The Kubernetes clusters whose new pods cannot log in. Without a leader, only the sync services are known."""
    if not evidence.servers.lost_quorum:
        return
    for name in sorted(evidence.services):
        if name.startswith(SYNC_PREFIX):
            yield codes.PODS_CANNOT_START(name=name.removeprefix(SYNC_PREFIX))


@rule
def hung_applications(evidence: Evidence) -> Iterator[Finding]:
    """The applications that their agents have found stopped or hung."""
    for proxies in evidence.traffic.by_service.values():
        probes = [(proxy, evidence.app_probes.get(proxy.key)) for proxy in proxies]
        hung = [(proxy, probe) for proxy, probe in probes if probe is not None and probe.cause]
        severity = STOPPED if len(hung) == len(proxies) else DEGRADED
        if hung:
            yield first_of([codes.APP_HUNG(severity, evidence=probe.text, **_of(proxy)) for proxy, probe in hung])


def _of(proxy: ProxyState) -> dict[str, Any]:
    id = object_id(proxy.kind or SERVICE, proxy.service)
    return {"service": proxy.service, "node": proxy.node, "object": id, "instance": proxy.display_name}


@rule
def exhausted_proxies(evidence: Evidence) -> Iterator[Finding]:
    """The proxies that have run out of file descriptors, or of another resource of their host."""
    return filter(None, map(exhaustion, evidence.traffic.by_service.values()))


def exhaustion(proxies: Sequence[ProxyState]) -> Finding | None:
    """Return the finding for the first of these proxies that has run out of a resource, if any."""
    exhausted = [proxy for proxy in proxies if proxy.observed.resource_error]
    findings = [
        (codes.OUT_OF_FILES if proxy.observed.open_files_max else codes.OUT_OF_RESOURCES)(
            STOPPED if len(exhausted) == len(proxies) else DEGRADED,
            proxy=f"the {'gateway' if proxy.kind else 'sidecar of'} {proxy.display_name}",
            limit=proxy.observed.open_files_max,
            error=proxy.observed.resource_error,
            **_of(proxy),
        )
        for proxy in exhausted
    ]
    return first_of(findings) if findings else None


@rule
def wrong_addresses(evidence: Evidence) -> Iterator[Finding]:
    """The proxies that do not listen at their registered address."""
    for proxy in evidence.traffic.proxies:
        if error := proxy.observed.address_error:
            yield codes.WRONG_ADDRESS(error=error, id=proxy.instance, **_of(proxy))


@rule
def unreachable_sidecars(evidence: Evidence) -> Iterator[Finding]:
    """The sidecars that probes did not reach, for example because a firewall drops packets."""
    timed_out = [probe for probe in evidence.path_probes if probe.result.cause == "timeout"]
    for probe in timed_out:
        service = probe.callee.service
        instances = sorted({item.callee.display_name for item in timed_out if item.callee.service == service})
        is_total = len(instances) == len(evidence.traffic.proxies_of(service))
        yield codes.SIDECAR_UNREACHABLE(
            STOPPED if is_total else DEGRADED,
            group=service,
            rate=0.0,
            service=service,
            source=probe.caller.service,
            object=object_id(SERVICE, service),
            other_nodes=(probe.callee.node,),
            instances=instances,
            error=probe.result.text,
            address=probe.result.address,
            caller_node=probe.caller.node,
            failover=f". {DEPENDS_ON_FAILOVER}" if is_total and evidence.routing.failover_targets(service) else "",
        )


@rule
def redirection(evidence: Evidence) -> Iterator[Finding]:
    """The rules that redirect traffic to transparent sidecars, according to the sidecars' own probes."""
    yield from filter(None, map(wrong_redirection, evidence.traffic.proxies))
    for proxy in evidence.traffic.proxies:
        if numbers := ", ".join(map(str, proxy.observed.unprotected_ports)):
            yield codes.REDIRECTION_INCOMPLETE(
                service=proxy.service,
                node=proxy.node,
                instance=proxy.display_name,
                id=proxy.instance,
                numbers=numbers,
            )
    if names := [proxy.display_name for proxy in evidence.traffic.proxies if proxy.redirection == UNVERIFIED]:
        yield codes.REDIRECTION_UNVERIFIED(instances=names)


def wrong_redirection(proxy: ProxyState) -> Finding | None:
    """Return what is wrong with a sidecar's redirection rules."""
    code = {LOOP: codes.REDIRECTION_LOOP, MISSING: codes.REDIRECTION_MISSING}.get(proxy.redirection)
    return (
        code(source=proxy.service, node=proxy.node, instance=proxy.display_name, id=proxy.instance) if code else None
    )


@rule
def proxy_errors(evidence: Evidence) -> Iterator[Finding]:
    """The errors that proxies report."""
    for proxy in evidence.traffic.proxies:
        args: dict[str, Any] = _of(proxy) | {"object": ""}
        if proxy.error or not proxy.ready:
            yield configuration.PROXY_ERROR(error=one_line(proxy.error) or "it is not ready", **args)


@rule
def external_services(evidence: Evidence) -> Iterator[Finding]:
    """The external services that their gateways cannot reach, or whose certificates expire soon."""
    gateways: dict[tuple[str, str, str], set[str]] = {}
    for proxy in evidence.traffic.proxies:
        for item in proxy.external:
            if item.error or 0 < item.certificate_expires < evidence.now + EXPIRY_WARNING_S:
                date = "" if item.error else time_text(item.certificate_expires)[:10]
                gateways.setdefault((item.service, item.error, date), set()).add(proxy.instance)
    for (service, error, date), names in gateways.items():
        code = codes.EXTERNAL_UNREACHABLE if error else codes.EXTERNAL_CERTIFICATE_EXPIRES
        yield code(
            service=service, object=object_id(SERVICE, service), gateways=sorted(names), error=error, date=date
        )


@complete_rule
def unobserved(evidence: Evidence) -> Iterator[Finding]:
    """The proxies that report less detail than a running built-in proxy does."""

    def services(proxies: Iterable[ProxyState]) -> list[str]:
        return sorted({proxy.service for proxy in proxies})

    ready = [proxy for proxy in evidence.traffic.proxies if proxy.ready]
    connected = [proxy for proxy in ready if proxy.connected is not False]
    unreported = [proxy for proxy in connected if proxy.dependencies is not None and not proxy.reports_failures]
    notes = {
        codes.PROXIES_DISCONNECTED: services(proxy for proxy in ready if proxy.connected is False),
        codes.REPORTS_PENDING: services(proxy for proxy in unreported if proxy.report_pending),
        codes.FAILURES_NOT_REPORTED: services(proxy for proxy in unreported if not proxy.report_pending),
    }
    return (code(names=names) for code, names in notes.items() if names)


@complete_rule
def permissive_services(evidence: Evidence) -> Iterator[Finding]:
    """The services that accept plaintext, and who still calls them that way."""
    for service, proxies in sorted(evidence.traffic.by_service.items()):
        if reports := [(proxy.instance, proxy.plaintext) for proxy in proxies if proxy.plaintext]:
            callers = merged_callers(caller for _, report in reports for caller in report.callers)
            note = next((f"; {instance}: {report.note}" for instance, report in reports if report.note), "")
            yield codes.PERMISSIVE(
                service=service, addresses=[item.address for item in callers] or "none seen", note=note
            )
