"""Describes a failed probe, and its remedy, for ``lictor why``. Pure."""

from __future__ import annotations

import shlex

from node.diagnosis.call_facts import Facts
from node.diagnosis.instance_status import (
    InstanceStatus,
    Reason,
    remote_allow_remedy,
)
from node.diagnosis.remedies import CLOCK_REMEDY, EGRESS_REMEDY, EGRESS_RESPONSE_REMEDY, app_down_remedy, limit_remedy
from raftstate.model.clusters import describe_cluster, qualified_name, split_qualified_name
from raftstate.model.sidecar import CALLER_HUNG, CONNECTION_CAUSES, NOT_RELAYED, RELAY_TIMEOUT, ProbeResult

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
_PORT_CAUSES = frozenset(
    ("refused", "timeout", "closed", "lost", "plain-text", "tls", "tls-version", "wrong-identity")
)


def probe_detail(probe: ProbeResult) -> str:
    """Describe a failed probe briefly, with the mesh gateway if the connection through it failed."""
    is_at_gateway = probe.used_gateway and probe.cause in CONNECTION_CAUSES
    text = f"through {probe.address}: {probe.text}" if is_at_gateway else probe.text
    return f"{text} ({probe.path_problem})" if probe.path_problem else text


def probe_reason(facts: Facts, callee: InstanceStatus, probe: ProbeResult) -> Reason:
    clock_skew = next((side.clock for side in (*facts.callers, callee) if side.clock), "")
    if probe.cause in _CERTIFICATE_CAUSES and clock_skew:
        return Reason("clock", f"{clock_skew} ({probe.text})", CLOCK_REMEDY)
    if probe.cause in _CERTIFICATE_CAUSES and facts.root_valid_from:
        text = f"the active root certificate is not valid until {facts.root_valid_from} ({probe.text})"
        return Reason("certificate", text, "if the clocks are right now, replace it: lictor ca rotate")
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
    if probe.cause == CALLER_HUNG:
        text = f"the proxy of {facts.source} is stopped or hung: {probe.text}"
        return Reason("sidecar", text, "resume its process, or kill it and start it again")
    if probe.cause == "no-descriptors":
        text = f"the proxy of {facts.source} cannot open a connection to {probe.address}: {probe.text}"
        return Reason("sidecar", text, "check its log, its open file limit, and its host's free ports and memory")
    if probe.cause == "too-many-streams":
        service = (facts.routed_to or (facts.destination,))[0]
        remedy = limit_remedy(() if callee.cluster else ("service-defaults", service))
        return Reason("limited", f"{callee.display_name} does not accept the call: {probe.text}", remedy)
    if probe.cause in (NOT_RELAYED, RELAY_TIMEOUT):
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
        hung = "check that its process is not stopped or hung; otherwise " if probe.timed_out else ""
        return Reason(
            "port",
            f"the sidecar of {callee.display_name} cannot be reached at {probe.address}: {probe.text}",
            f"{hung}allow traffic to {probe.address} from the hosts of {facts.source}, and check that no other "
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
            app_down_remedy((facts.routed_to or (facts.destination,))[0]),
        )
    if probe.cause == "unusable-answer" and facts.is_external:
        return Reason("outside", f"{facts.destination} is reachable, but {probe.text}", EGRESS_RESPONSE_REMEDY)
    if probe.cause == "unusable-answer":
        service = (facts.routed_to or (facts.destination,))[0]
        return Reason(
            "app",
            f"the application {callee.display_name} sent {facts.source} no valid response: {probe.text}",
            "check the application's log, and that it uses the declared protocol: lictor config read -kind "
            f"service-defaults -name {shlex.quote(service)}",
        )
    if probe.cause == "denied" and callee.cluster:
        service = callee.service or split_qualified_name((facts.routed_to or (facts.destination,))[0])[0]
        exists = f"DENY {facts.source} => {service} (" in probe.text  # the reason has Consul's format
        remedy = remote_allow_remedy(facts.source, qualified_name(service, callee.cluster), replace=exists)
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
