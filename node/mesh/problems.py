"""Finds the problems in the mesh for ``lictor status``: one per root cause, worst first, each with a fix. Pure.

When a database is down, its callers fail, and so do theirs. All of those failures are attributed to the database.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import msgspec

from node.mesh import credentials, older
from node.mesh.instance_status import (
    InstanceStatus,
    blockers,
    exited_app,
    health_problem,
    instance_status,
    proxied_id,
    token_error,
    token_reason,
)
from node.mesh.older import Entries, unapplied_settings
from node.mesh.pairs import errors_per_s, failing_per_s, failure_reason, is_noise, refusal_of, refusals_per_s
from node.mesh.why import CLOCK_REMEDY, EGRESS_REMEDY, ENVOY_ERRORS_REMEDY, limit_remedy, tests_remedy
from raftstate.chain.certificate_status import CertificateStatus
from raftstate.model.catalog import (
    ALL_GATEWAYS,
    CRITICAL,
    GATEWAYS,
    KIND_CONNECT_PROXY,
    NODE_WARNING,
    SERF_HEALTH,
    Check,
    InstanceHealth,
)
from raftstate.model.exposed_key import ExposedKey
from raftstate.model.observations import ABANDONED
from raftstate.model.request_tests import MirrorCounts, merged_mirror_counts
from raftstate.model.traffic import CONNECT_FAILED, INJECTED_FAULT, INVALID_RESPONSE, NO_RESPONSE, SERVER_ERROR
from raftstate.model.wire import Wire

STOPPED, REFUSED, DEGRADED, INFO = range(4)
"""Severity: calls or writes fail; calls are denied; degraded; informational."""
ERRORS_MIN, FAILING_ERROR_RATE = 0.01, 0.2
"""Error rates below `ERRORS_MIN` are ignored. At `FAILING_ERROR_RATE` or above, the service counts as failing."""
UPSTREAM_RATIO_MIN = 0.5
"""A service's errors are attributed to an upstream if at least this many calls to the upstream fail per error."""
RECENT_S = 900.0
"""How long a single denied call stays in the report, provided that it would still be denied."""
REPORTED_S = 15.0
"""Maximum delay between a call and its sidecar's report."""
EXPIRY_WARNING_S = 7 * 86400.0
"""How long before an external service's certificate expires to warn about it."""
LISTED_NAMES_MAX = 3


class Problem(Wire, frozen=True):
    """A problem in the mesh, with its cause."""

    cause: str
    """From `node.mesh.why.CAUSES`, or ``quorum``, ``server``, ``left-out``, ``silent``, ``warning``, ``audited``,
    ``tested``, ``older``, ``exposed-key``, ``missing-entry``, ``failures``, ``protocol``,
    ``timeout``, ``unknown``, or one of `node.diagnosis.datacenters`."""
    level: int
    text: str
    remedy: str = ""
    """What to do, often a command."""
    service: str = ""
    """The service that some or all callers cannot reach."""
    source: str = ""
    """The service whose calls are rejected, if there is only one."""
    node: str = ""
    callers: tuple[str, ...] = ()
    """Services whose calls fail because of this problem."""
    failing_per_second: float = 0.0
    object: str = ""
    """The ID of the affected declared object, if any."""


@dataclass(frozen=True)
class Mesh:
    """The state of the mesh that the diagnosis is based on."""

    traffic: Mapping[str, Any]
    """The response of ``/v1/mesh/traffic``."""
    is_local: bool = False
    """Whether the whole cluster runs on this machine, as with `lictor cluster up`."""
    lost_quorum: str = ""
    """Which servers are down, if the rest cannot elect a leader."""
    servers: frozenset[str] = frozenset()
    """The node names of all servers."""
    silent_servers: frozenset[str] = frozenset()
    """Servers that the leader has not heard from for several seconds."""
    checks: Sequence[Check] = ()
    """Critical checks and node warnings."""
    instances: Sequence[InstanceHealth] = ()
    """All instances and sidecars of each service that has a critical instance."""
    unchecked: Mapping[str, str] = field(default_factory=dict)
    """By external node: why no agent checks it."""
    allowed: frozenset[tuple[str, str]] = frozenset()
    """Pairs whose calls were denied but which the intentions now allow."""
    certificates: Sequence[CertificateStatus] = ()
    """Gateway certificates that the servers obtain through ACME."""
    now: float = 0.0
    """Seconds since the epoch."""
    entries: Entries = field(default_factory=dict)
    per_request: frozenset[tuple[str, str]] = frozenset()
    """Pairs whose calls were denied and whose intention has per-request permissions."""
    explicitly_denied: frozenset[tuple[str, str]] = frozenset()
    """Pairs whose calls were denied by an intention for exactly that pair."""
    exposed_keys: Sequence[ExposedKey] | None = None
    """None if the caller may not read certificates and JWT providers."""
    modified: Mapping[tuple[str, str], int] = field(default_factory=dict)
    """The ``ModifyIndex`` of each entry."""


def find_problems(mesh: Mesh) -> list[Problem]:
    """Return the problems in the mesh, worst first."""
    problems = {**_node_problems(mesh), **_failing_services(mesh), **_gateway_token_problems(mesh)}
    attribution = _Attribution(mesh, problems)
    for pair in mesh.traffic["Pairs"]:
        attribution.add(pair)
    return worst_first([*attribution.problems(), *_ejected(mesh, attribution.known), *_notes(mesh, problems)])


def worst_first(problems: Iterable[Problem]) -> list[Problem]:
    """Sort problems by severity, and then by how many calls fail."""
    return sorted(
        problems, key=lambda item: (item.level, item.cause != "quorum", -item.failing_per_second, item.text)
    )


def service_problems(mesh: Mesh) -> dict[str, Problem]:
    """Return, by service, the problems of its own instances."""
    return {service.service: service for service in _failing_services(mesh).values()}


Key = tuple[str, ...]
"""Identifies a cause: ``("node", name)``, ``("service", name)``, ``("denied", …)``."""


def _start_command(mesh: Mesh, node: str) -> str:
    """Return how to start a node."""
    return "lictor cluster up" if mesh.is_local else f"on {node}: systemctl start lictor-agent"


def _node_problems(mesh: Mesh) -> dict[Key, Problem]:
    problems: dict[Key, Problem] = {}
    if mesh.lost_quorum:
        problems["quorum",] = Problem(
            "quorum",
            STOPPED,
            f"{mesh.lost_quorum}. Writes will fail until a majority of the servers is running; mesh traffic is "
            "not affected",
            f"{_start_command(mesh, 'each of them')}; if their disks are lost: lictor operator raft recover -help",
        )
    silent = {
        check.node: check for check in mesh.checks if check.check_id == SERF_HEALTH and check.status == CRITICAL
    }
    for server in () if mesh.lost_quorum else sorted(mesh.silent_servers | (silent.keys() & mesh.servers)):
        needed = f"{len(mesh.servers) // 2 + 1} of {len(mesh.servers)} servers"
        text = f"server {server} is down; the cluster is still available, and needs {needed} for quorum"
        problems["node", server] = Problem("server", DEGRADED, text, _start_command(mesh, server), node=server)
    for check in silent.values():
        if check.node not in mesh.servers:
            text = (
                f"the agent on {check.node} is not responding, so its services are marked critical: "
                f"{_one_line(check.output)}"
            )
            remedy = f"{_start_command(mesh, check.node)}; if it is running, check its log and port 8300"
            problems["node", check.node] = Problem("agent", DEGRADED, text, remedy, node=check.node)
    return problems


def _failing_services(mesh: Mesh) -> dict[Key, Problem]:
    """Return the problems of services with failing instances.

    If a failed agent is the cause, the problem is later merged into that of its node.
    """
    apps: dict[str, list[InstanceHealth]] = {}
    proxies: dict[str, list[InstanceHealth]] = {}
    for row in mesh.instances:
        if row.service.kind == KIND_CONNECT_PROXY and row.service.proxy is not None:
            proxies.setdefault(row.service.proxy.destination_service_name, []).append(row)
        elif not row.service.kind:
            apps.setdefault(row.service.service, []).append(row)
    problems: dict[Key, Problem] = {}
    for service, rows in apps.items():
        sidecars = proxies.get(service, ())
        statuses = [_instance_status(row, sidecars) for row in rows]
        failing = [instance for instance in statuses if instance.agent or instance.sidecar or instance.failing]
        if failing:
            problems["service", service] = _service_problem(
                service, failing, len(statuses), any(row.service.port for row in rows)
            )
    return problems


def _gateway_token_problems(mesh: Mesh) -> dict[Key, Problem]:
    """Return the gateways whose ACL token was rejected."""
    kinds = {(row.node.node, row.service.id): row.service.kind for row in mesh.instances}
    problems: dict[Key, Problem] = {}
    for row in mesh.instances:
        node, proxy = row.node.node, row.service.proxy
        kind = kinds.get((node, proxied_id(row)))
        if proxy is not None and kind in ALL_GATEWAYS and (error := token_error(row.checks)):
            reason = token_reason(f"the gateway {proxied_id(row)} on {node}", node, error)
            level = DEGRADED if kind in GATEWAYS else STOPPED
            effect = "serves its last known routes for as long as it runs" if kind in GATEWAYS else "rejects calls"
            name = proxy.destination_service_name
            text = f"{reason.text}. It {effect}"
            problems["service", name] = Problem(reason.cause, level, text, reason.remedy, name, node=node)
    return problems


def _instance_status(app: InstanceHealth, proxies: Sequence[InstanceHealth]) -> InstanceStatus:
    instance = instance_status(app, proxies)
    has_sidecar = any(row.node.node == app.node.node and proxied_id(row) == app.service.id for row in proxies)
    return instance if has_sidecar else msgspec.structs.replace(instance, sidecar="")  # it is not part of the mesh


def _service_problem(service: str, failing: Sequence[InstanceStatus], count: int, has_port: bool) -> Problem:
    first = min(failing, key=lambda item: (bool(item.agent), not item.failing, item.node, item.id))
    reason = next(blockers(first, service), None)
    if first.agent:
        cause, why, remedy = "agent", f"the agent on {first.node} is not responding", reason.remedy if reason else ""
    elif first.acl_token and reason is not None:
        cause, why, remedy = reason.cause, reason.text, reason.remedy
    elif (unhealthy := exited_app(first) or health_problem(first, service)) is not None:
        cause, why, remedy = unhealthy.cause, unhealthy.text, unhealthy.remedy
    else:
        cause, why = "sidecar", f"the sidecar of {first.display_name} is down: {first.sidecar}"
        remedy = reason.remedy if reason else ""
    if len(failing) < count:
        level, text = DEGRADED, f"{len(failing)} of {count} instances of {service} are unavailable: {why}"
    else:
        more = f" (and {len(failing) - 1} more with a problem)" if len(failing) > 1 else ""
        impact = f"nobody can call {service}"
        if cause == "unhealthy":
            impact = f"no instance of {service} is healthy"  # sidecars still call them
        elif cause == "sidecar" and not has_port:
            impact = f"{service} cannot reach its upstreams"
        level, text = STOPPED, f"{impact}: {why}{more}"
    return Problem(cause, level, text, remedy, service, node=first.node)


def _allow_remedy(mesh: Mesh, source: str, destination: str) -> str:
    """Return how to allow a pair's calls. A plain intention would override permissions and open every path."""
    if (source, destination) in mesh.per_request:
        return (
            "to allow these calls, add a permission to the intention that applies: lictor intentions match "
            f"{shlex.quote(destination)}"
        )
    flags = " -replace" if (source, destination) in mesh.explicitly_denied else ""
    return f"to allow these calls: lictor intentions create{flags} {shlex.quote(source)} {shlex.quote(destination)}"


def _is_denied(pair: Mapping[str, Any]) -> bool:
    return pair["RefusedBy"]["Reason"] in ("denied", "")


def _is_missing_jwt(pair: Mapping[str, Any]) -> bool:
    return bool(pair["RefusedBy"]["Reason"] == "token")


@dataclass
class _Attribution:
    """Attributes failed calls to their root causes."""

    mesh: Mesh
    known: dict[Key, Problem]
    failing: dict[Key, float] = field(default_factory=dict)
    callers: dict[Key, set[str]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        sidecars = self.mesh.traffic["Sidecars"]
        self._external = {item["Service"] for sidecar in sidecars for item in sidecar.get("Outside", ())}
        self._unreported = envoy_services(self.mesh.traffic)
        self._failing_by_source: dict[str, list[Mapping[str, Any]]] = {}
        for pair in self.mesh.traffic["Pairs"]:
            if failing_per_s(pair):
                self._failing_by_source.setdefault(pair["Source"], []).append(pair)

    def add(self, pair: Mapping[str, Any]) -> None:
        """Attribute a pair's failing calls to their cause."""
        if self._is_rejected(pair):
            self._count(self._rejection_cause(pair), pair, refusals_per_s(pair))
        if errors_per_s(pair) >= ERRORS_MIN * pair["CallsPerSecond"] > 0 and not is_noise(pair, self.mesh.now):
            self._count(self._cause_of(pair, frozenset()), pair, errors_per_s(pair))

    def _count(self, key: Key, pair: Mapping[str, Any], per_second: float) -> None:
        self.failing[key] = self.failing.get(key, 0.0) + per_second
        self.callers.setdefault(key, set()).add(pair["Source"])

    def _is_rejected(self, pair: Mapping[str, Any]) -> bool:
        """Whether calls are being rejected, or would be rejected if retried."""
        if _is_denied(pair) and (pair["Source"], pair["Destination"]) in self.mesh.allowed:
            return False
        if _is_missing_jwt(pair):  # an occasional expired JWT is normal, and so is any number from the internet
            if any((kind, pair["Source"]) in self.mesh.entries for kind in GATEWAYS):
                return False
            return bool(refusals_per_s(pair) > pair["CallsPerSecond"])
        if refusals_per_s(pair) > 0:
            return True
        return bool(
            _is_denied(pair) and pair["LastRefusal"] > pair["LastCall"] and self._is_recent(pair["LastRefusal"])
        )

    def _is_recent(self, time: str) -> bool:
        return self.mesh.now - datetime.fromisoformat(time).timestamp() < RECENT_S

    def _rejection_cause(self, pair: Mapping[str, Any]) -> Key:
        """Return why a pair's calls are rejected."""
        source, destination, reason = pair["Source"], pair["Destination"], pair["RefusedBy"]
        text, why_command = reason["Text"], f"lictor why {shlex.quote(source)} {shlex.quote(destination)}"
        code, cause = refusal_of(pair)
        if code == "limited":  # rate limiting is intentional
            text = text.rstrip(".")
            key: Key = ("limited", text)
            problem = Problem("limited", INFO, text, limit_remedy(cause.entry), destination, source)
        elif _is_missing_jwt(pair):
            key = ("token", destination, source)
            problem = Problem("denied", REFUSED, text, why_command, destination, source)
        elif _is_denied(pair):
            key = ("denied", destination, reason["IntentionID"] or source)
            remedy = _allow_remedy(self.mesh, source, destination)
            problem = Problem("denied", REFUSED, text or "these calls are denied", remedy, destination, source)
        elif (known := self._service(destination)) is not None:
            return known
        else:
            why = cause.detail.rstrip(".")
            key = ("unavailable", why)  # one cause may affect all of the source's upstreams
            text, service = f"calls from {source} cannot reach any instance of {destination}: {why}", destination
            if code == "revoked":
                text, service = f"{source} cannot reach its upstreams: its identity is revoked: {why}", source
            problem = Problem("unclear", STOPPED, text, why_command, service)
        self.known.setdefault(key, problem)
        return key

    def _service(self, service: str) -> Key | None:
        return ("service", service) if ("service", service) in self.known else None

    def _cause_of(self, pair: Mapping[str, Any], seen: frozenset[str]) -> Key:
        """Return the cause of a pair's errors: the destination, or one of its upstreams."""
        service = pair["Destination"]
        if (key := self._service(service)) is not None and self.known[key].level == STOPPED:
            return key
        for other in sorted(self._failing_by_source.get(service, ()), key=failing_per_s, reverse=True):
            if failing_per_s(other) < UPSTREAM_RATIO_MIN * errors_per_s(pair) or other["Destination"] in {
                *seen,
                service,
            }:
                continue
            if refusals_per_s(other) and self._is_rejected(other):
                return self._rejection_cause(other)
            return self._cause_of(other, seen | {service})
        key = ("errors", service)
        if key not in self.known:
            self.known[key] = self._errors(service)
        return key

    def _errors(self, service: str) -> Problem:
        inbound = [pair for pair in self.mesh.traffic["Pairs"] if pair["Destination"] == service]
        calls, errors = sum(pair["CallsPerSecond"] for pair in inbound), sum(map(errors_per_s, inbound))
        share = errors / calls if calls else 1.0
        text = f"{_percent(share)} of the calls to {service} are failing"
        last = max(inbound, key=lambda pair: str(pair["LastError"]))
        reason = failure_reason(last)
        if reason in (CONNECT_FAILED, NO_RESPONSE, ABANDONED) and service in self._external:
            remedy = f"lictor why {shlex.quote(last['Source'])} {shlex.quote(service)}"
        elif service in self._unreported:
            remedy = ENVOY_ERRORS_REMEDY
        elif reason == INJECTED_FAULT:
            remedy = tests_remedy(service)
        elif reason == CONNECT_FAILED:
            remedy = (
                "start the application, and check that it listens on the registered port: lictor catalog instances "
                f"{shlex.quote(service)}"
            )
        elif reason == INVALID_RESPONSE and (entry := protocol_entry(service, self.mesh.entries))[0]:
            remedy = (
                f"check the application's log, and that it speaks the protocol that {' '.join(entry)} declares: "
                f"lictor config read -kind {shlex.quote(entry[0])} -name {shlex.quote(entry[1])}"
            )
        elif reason == SERVER_ERROR:
            remedy = (
                "check the application's log, and watch the failing requests: "
                f"lictor tap {shlex.quote(service)} -status 5xx"
            )
        elif reason in (NO_RESPONSE, ABANDONED):
            remedy = (
                "unless clients disconnected early, the application may be hung: check its log or restart it; to "
                f"watch its calls: lictor tap {shlex.quote(service)}"
            )
        else:
            remedy = f"check the application's log, and watch its calls: lictor tap {shlex.quote(service)}"
        text += f"; last error: {last['FailedBy']}" if last["FailedBy"] else ""
        return Problem("errors", STOPPED if share >= FAILING_ERROR_RATE else DEGRADED, text, remedy, service)

    def problems(self) -> Iterator[Problem]:
        """Yield all problems, each with the calls that fail because of it."""
        unreachable_services: dict[Key, list[str]] = {}
        for key, problem in tuple(self.known.items()):
            node = ("node", problem.node)
            if key[0] == "service" and problem.cause == "agent" and node in self.known:
                del self.known[key]  # the node is the root cause
                self.failing[node] = self.failing.get(node, 0.0) + self.failing.pop(key, 0.0)
                self.callers.setdefault(node, set()).update(self.callers.pop(key, ()))
                if problem.level == STOPPED:
                    unreachable_services.setdefault(node, []).append(problem.service)
        for key, problem in self.known.items():
            yield self._with_callers(key, problem, sorted(unreachable_services.get(key, ())))

    def _with_callers(self, key: Key, problem: Problem, lost: Sequence[str]) -> Problem:
        callers = tuple(sorted(self.callers.get(key, ())))
        text = problem.text
        if problem.cause == "denied":
            text = f"calls from {join_names(callers)} to {problem.service} are denied: {text}"
        elif lost:
            text += f". Unreachable as a result: {join_names(lost)}"
        if callers and problem.cause not in ("denied", "limited"):
            text += (
                f". {'Calls' if problem.level == STOPPED or lost else 'Some calls'} from {join_names(callers)} are "
                "failing"
            )
        return msgspec.structs.replace(
            problem,
            level=STOPPED if lost else problem.level,
            text=text,
            callers=callers,
            failing_per_second=round(self.failing.get(key, 0.0), 3),
        )


def _ejected(mesh: Mesh, found: Mapping[Key, Problem]) -> Iterator[Problem]:
    """Yield the instances that callers have ejected, unless another problem already explains the failures."""
    callers: dict[tuple[str, str, str], set[str]] = {}
    for sidecar in mesh.traffic["Sidecars"]:
        for item in sidecar["LeftOut"]:
            service = item["Service"]
            if datetime.fromisoformat(item["Until"]).timestamp() > mesh.now and not (
                ("service", service) in found or ("errors", service) in found
            ):
                callers.setdefault((service, item["Instance"], item["Reason"]), set()).add(sidecar["Service"])
    for (service, instance, reason), sources in callers.items():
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
        yield Problem("left-out", DEGRADED, text, remedy, service)


def _notes(mesh: Mesh, found: Mapping[Key, Problem]) -> Iterator[Problem]:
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
            yield Problem("warning", INFO, f"{check.node}: {_one_line(check.output)}", remedy, node=check.node)
    for cause in sorted(set(mesh.unchecked.values())):
        nodes = sorted(node for node, reason in mesh.unchecked.items() if reason == cause)
        remedy = 'set external_checks = "on" for an agent in cluster.toml, then on its host: lictor reload'
        yield Problem(
            "warning", INFO, f"no agent runs the health checks of {join_names(nodes)}: {cause}", remedy, node=nodes[0]
        )
    for sidecar in mesh.traffic["Sidecars"]:
        service, node, problem = sidecar["Service"], sidecar["Node"], _one_line(sidecar["Trouble"])
        if ("service", service) in found or ("node", node) in found or (sidecar["Ready"] and not problem):
            continue
        text = f"the sidecar of {sidecar['Instance']} on {node}: {problem or 'it is not ready'}"
        yield Problem("sidecar", INFO, text, f"check its log on {node}", service, node=node)
    for service, node, text in unapplied_settings(mesh.traffic["Sidecars"], mesh.entries):
        yield Problem("older", INFO, text, "upgrade that host, and restart its sidecars", service, node=node)
    yield from _active_tests(mesh.traffic["Sidecars"])
    yield from _external(mesh)
    down = {check.node for check in mesh.checks if check.check_id == SERF_HEALTH}
    for node in mesh.traffic["Silent"]:
        if node not in down and node not in mesh.lost_quorum:
            text = f"the agent on {node} has not reported recently, so the traffic of its sidecars is unknown"
            yield Problem("silent", INFO, text, f"check its log on {node}", node=node)
    for pair in mesh.traffic["Pairs"]:
        if _is_audited(pair, mesh):
            source, destination = pair["Source"], pair["Destination"]
            text = f"calls from {source} to {destination} are allowed only by audit mode: {pair['AuditedBy']['Text']}"
            remedy = _allow_remedy(mesh, source, destination)
            yield Problem("audited", INFO, text, remedy, destination, source)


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
        remedy = (
            f"lictor why {shlex.quote(service)} {shlex.quote(unreachable[0])}" if unreachable else tests_remedy(entry)
        )
        yield Problem("tested", INFO, text, remedy, service)


def _is_audited(pair: Mapping[str, Any], mesh: Mesh) -> bool:
    """Whether the latest calls were allowed only by audit mode, and the intentions still deny them."""
    if not pair["LastAudited"] or (pair["Source"], pair["Destination"]) in mesh.allowed:
        return False
    last, audited = (datetime.fromisoformat(pair[name]).timestamp() for name in ("LastCall", "LastAudited"))
    return mesh.now - audited < RECENT_S and last - audited < REPORTED_S


def envoy_services(traffic: Mapping[str, Any]) -> set[str]:
    """Return the services that have an Envoy sidecar, which does not report the calls that it allows."""
    return {sidecar["Service"] for sidecar in traffic["Sidecars"] if sidecar.get("ReportsCalls") is False}


def protocol_entry(service: str, entries: Entries) -> tuple[str, str]:
    """Return the kind and name of the entry that may set a service's protocol; empty if there is none."""
    if entries.get(("service-defaults", service), {}).get("Protocol"):
        return "service-defaults", service
    return ("proxy-defaults", "global") if ("proxy-defaults", "global") in entries else ("", "")


def join_names(names: Iterable[str]) -> str:
    """Join names for use in a sentence: the first few, followed by the number of others."""
    rows = list(names)
    if len(rows) > LISTED_NAMES_MAX:
        return f"{', '.join(rows[:LISTED_NAMES_MAX])} and {len(rows) - LISTED_NAMES_MAX} more"
    return " and ".join(filter(None, (", ".join(rows[:-1]), rows[-1])))


def _percent(share: float) -> str:
    return f"{share * 100:.0f} %"


def _one_line(text: str) -> str:
    return " ".join(text.split())
