"""Findings that do not come from failed calls: ejections, expiring certificates, audit mode and the like. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

import msgspec

from node.diagnosis import credentials
from node.diagnosis.instance_status import remote_app_remedy
from node.diagnosis.problems import (
    DEGRADED,
    INFO,
    RECENT_S,
    STOPPED,
    Key,
    Mesh,
    Problem,
    allow_remedy,
    envoy_services,
    one_line,
)
from node.diagnosis.remedies import (
    CLOCK_REMEDY,
    EGRESS_REMEDY,
    ENVOY_ERRORS_REMEDY,
    ejection_remedy,
    tests_remedy,
    why_remedy,
)
from node.protocol import access_settings
from node.traffic import older
from node.traffic.older import unapplied_settings
from raftstate.model.catalog import (
    NODE_WARNING,
    SERF_HEALTH,
)
from raftstate.model.request_tests import MirrorCounts, merged_mirror_counts
from raftstate.model.traffic import UNRESPONSIVE
from raftstate.model.wording import join_names

REPORTED_S = 15.0
"""Maximum delay between a call and its sidecar's report."""
EXPIRY_WARNING_S = 7 * 86400.0
"""How long before an external service's certificate expires to warn about it."""


def ejected_instances(mesh: Mesh, found: Mapping[Key, Problem]) -> Iterator[Problem]:
    """Yield the instances that callers have ejected, unless another problem already explains the failures."""
    callers: dict[tuple[str, str, str, str], set[str]] = {}
    for sidecar in mesh.traffic["Sidecars"]:
        for item in sidecar["LeftOut"]:
            service, cause = item["Service"], item.get("Cause", "")  # older servers omit the cause
            if datetime.fromisoformat(item["Until"]).timestamp() > mesh.now and not (
                ("service", service) in found or (("errors", service) in found and cause != UNRESPONSIVE)
            ):
                callers.setdefault((service, item["Instance"], item["Reason"], cause), set()).add(sidecar["Service"])
    for (service, instance, reason, cause), sources in callers.items():
        text = (
            f"{instance} {reason}: it is temporarily ejected by {join_names(sorted(sources))}, and calls go to the "
            "other instances"
        )
        remedy = (
            "check the application's log, and watch the failing requests: "
            f"lictor tap {shlex.quote(service)} -status 5xx"
        )
        if service in envoy_services(mesh.traffic):
            remedy = ENVOY_ERRORS_REMEDY
        remedy = ejection_remedy(cause, service, instance) or remote_app_remedy(service) or remedy
        yield Problem("left-out", DEGRADED, text, remedy, service)


def mesh_warnings(mesh: Mesh, found: Mapping[Key, Problem]) -> Iterator[Problem]:
    """Yield warnings: problems that cause no failed calls, or that are known only from a status report."""
    for status in mesh.certificates:
        if status.problem or status.missing_hosts or not status.is_served:
            level = DEGRADED if status.is_served else STOPPED if status.problem else INFO
            text = f"the certificate {status.name}: {status.text}"
            yield Problem("certificate", level, text, status.remedy if status.problem else "")
    if mesh.exposed_keys is not None:
        for text, remedy in credentials.exposed_keys(mesh.exposed_keys, mesh.entries):
            yield Problem("exposed-key", DEGRADED, text, remedy)
        for text, remedy in credentials.missing_references(mesh.entries):
            yield Problem("missing-entry", DEGRADED, text, remedy)
    for check in mesh.checks:
        if check.check_id.startswith(NODE_WARNING):
            remedy = CLOCK_REMEDY if check.check_id == f"{NODE_WARNING}clock" else f"on {check.node}: lictor check"
            yield Problem("warning", INFO, f"{check.node}: {one_line(check.output)}", remedy, node=check.node)
    for cause in sorted(set(mesh.unchecked.values())):
        nodes = sorted(node for node, reason in mesh.unchecked.items() if reason == cause)
        remedy = 'set external_checks = "on" for an agent in cluster.toml, then on its host: lictor reload'
        yield Problem(
            "warning", INFO, f"no agent runs the health checks of {join_names(nodes)}: {cause}", remedy, node=nodes[0]
        )
    for sidecar in mesh.traffic["Sidecars"]:
        service, node, problem = sidecar["Service"], sidecar["Node"], one_line(sidecar["Trouble"])
        if ("service", service) in found or ("node", node) in found or (sidecar["Ready"] and not problem):
            continue
        if (sidecar.get("Dependencies") or {}).get("ConfigErrors"):
            continue  # reported for the service or the upstream
        text = f"the sidecar of {sidecar['Instance']} on {node}: {problem or 'it is not ready'}"
        yield Problem("sidecar", INFO, text, f"check its log on {node}", service, node=node)
    for service, node, text in unapplied_settings(mesh.traffic["Sidecars"], mesh.entries):
        yield Problem("older", INFO, text, "upgrade that host, and restart its sidecars", service, node=node)
    yield from _active_tests(mesh.traffic["Sidecars"])
    yield from _external(mesh)
    yield from _differing_settings(mesh)
    down = {check.node for check in mesh.checks if check.check_id == SERF_HEALTH}
    for node in mesh.traffic["Silent"]:
        if node not in down and node not in mesh.lost_quorum:
            text = f"the agent on {node} has not reported recently, so the traffic of its sidecars is unknown"
            yield Problem("silent", INFO, text, f"check its log on {node}", node=node)
    for pair in mesh.traffic["Pairs"]:
        if _is_audited(pair, mesh):
            source, destination = pair["Source"], pair["Destination"]
            text = f"calls from {source} to {destination} are allowed only by audit mode: {pair['AuditedBy']['Text']}"
            remedy = allow_remedy(mesh, source, destination)
            yield Problem("audited", INFO, text, remedy, destination, source)


def _differing_settings(mesh: Mesh) -> Iterator[Problem]:
    """Yield the access settings in which agents differ from the servers. Stricter ones are only warnings."""
    nodes: dict[tuple[str, str], list[str]] = {}
    for row in mesh.traffic.get("DifferingSettings", ()):
        nodes.setdefault((row["Setting"], row["Value"]), []).append(row["Node"])
    for (setting, value), names in sorted(nodes.items()):
        effect, remedy = access_settings.describe(setting, value)
        text = f"on {join_names(sorted(names))}, {effect}"
        yield Problem("access-settings", INFO if value == "deny" else DEGRADED, text, remedy)


def _external(mesh: Mesh) -> Iterator[Problem]:
    """Yield the external services that are unreachable or whose certificates expire soon."""
    gateways: dict[tuple[str, str, int], set[str]] = {}
    for sidecar in mesh.traffic["Sidecars"]:
        for item in sidecar.get("Outside", ()):
            text, level, expires = item["Trouble"], DEGRADED, item["CertificateExpires"]
            if not text and expires and datetime.fromisoformat(expires).timestamp() < mesh.now + EXPIRY_WARNING_S:
                text, level = f"its certificate expires on {expires[:10]}", INFO
            if text:
                gateways.setdefault((item["Service"], text, level), set()).add(sidecar["Instance"])
    for (service, text, level), names in gateways.items():
        yield Problem(
            "outside",
            level,
            f"external service {service} (reported by {join_names(sorted(names))}): {text}",
            EGRESS_REMEDY,
            service,
        )


def _active_tests(sidecars: Iterable[Mapping[str, Any]]) -> Iterator[Problem]:
    """Yield active fault injection and mirroring, with the results of the mirrored requests."""
    by_service: dict[str, tuple[str, str, list[MirrorCounts]]] = {}
    for sidecar in sidecars:
        if active_tests := sidecar.get("Tested", ""):
            entry = sidecar.get("TestedBy") or older.tests_entry(
                active_tests
            )  # a gateway applies its services' entries
            mirrored = by_service.setdefault(sidecar["Service"], (active_tests, entry, []))[2]
            mirrored += msgspec.convert(sidecar.get("Copied", ()), list[MirrorCounts])
    for service, (active_tests, entry, mirrored) in sorted(by_service.items()):
        totals = merged_mirror_counts(mirrored)
        text = "; ".join((f"{service}: {active_tests}", *(item.description for item in totals)))
        unreachable = [
            item.service for item in totals if item.no_response and not (item.same_status or item.other_status)
        ]
        remedy = why_remedy(service, unreachable[0]) if unreachable else tests_remedy(entry)
        yield Problem("tested", INFO, text, remedy, service)


def _is_audited(pair: Mapping[str, Any], mesh: Mesh) -> bool:
    """Whether the latest calls were allowed only by audit mode, and the intentions still deny them."""
    if not pair["LastAudited"] or (pair["Source"], pair["Destination"]) in mesh.allowed:
        return False
    last, audited = (datetime.fromisoformat(pair[name]).timestamp() for name in ("LastCall", "LastAudited"))
    return mesh.now - audited < RECENT_S and last - audited < REPORTED_S
