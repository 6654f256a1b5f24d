"""Finds the problems in the mesh for ``lictor status``: one per root cause, worst first, each with a fix. Pure.

This module finds failed nodes and instances. `node.diagnosis.attribution` then assigns failed calls to them.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

import msgspec

from node.diagnosis.attribution import Attribution
from node.diagnosis.instance_status import (
    InstanceStatus,
    blockers,
    exited_app,
    health_problem,
    instance_status,
    proxied_id,
    token_error,
    token_reason,
)
from node.diagnosis.problems import DEGRADED, INFO, STOPPED, Key, Mesh, Problem, one_line, worst_first
from node.diagnosis.warnings import ejected_instances, mesh_warnings
from node.traffic.older import Entries
from node.traffic.pairs import failure_reason
from raftstate.chain.kinds.service_resolver import SERVICE_RESOLVER, remote_references
from raftstate.model.catalog import (
    ALL_GATEWAYS,
    CRITICAL,
    GATEWAYS,
    KIND_CONNECT_PROXY,
    SERF_HEALTH,
    InstanceHealth,
)
from raftstate.model.traffic import CONNECT_FAILED
from raftstate.model.wording import KEEPS_SERVING, join_names


def find_problems(mesh: Mesh) -> list[Problem]:
    """Return the problems in the mesh, worst first."""
    problems = {**_node_problems(mesh), **_failing_services(mesh), **_gateway_token_problems(mesh)}
    attribution = Attribution(mesh, problems)
    for pair in mesh.traffic["Pairs"]:
        attribution.add(pair)
    found = [*attribution.problems(), *ejected_instances(mesh, attribution.known), *mesh_warnings(mesh, problems)]
    return worst_first(_merge_external(mesh, found))


def _merge_external(mesh: Mesh, problems: Sequence[Problem]) -> list[Problem]:
    """List the failed connections to an external service under the cause that its gateway reports."""
    unreachable = {pair["Destination"] for pair in mesh.traffic["Pairs"] if failure_reason(pair) == CONNECT_FAILED}
    causes = {item.service: item for item in problems if (item.cause, item.level) == ("outside", DEGRADED)}
    merged = list(problems)
    for item in problems:
        if item.cause == "errors" and item.service in unreachable and (cause := causes.pop(item.service, None)):
            merged.remove(item)
            merged[merged.index(cause)] = msgspec.structs.replace(
                cause,
                level=min(item.level, cause.level),
                text=f"{cause.text}. Calls from {join_names(item.callers)} are failing",
                callers=item.callers,
                failing_per_second=item.failing_per_second,
            )
    return merged


def service_problems(mesh: Mesh) -> dict[str, Problem]:
    """Return, by service, the problems of its own instances."""
    return {service.service: service for service in _failing_services(mesh).values()}


def _start_command(mesh: Mesh, node: str) -> str:
    """Return how to start a node."""
    if mesh.is_local:
        return "start its agent, or in a local cluster: lictor cluster up; if paused: lictor cluster resume"
    return f"on {node}: systemctl start lictor-agent"


def _former_server(mesh: Mesh, node: str) -> Problem:
    text = f"server {node} is down and is not a Raft peer, so it does not count toward the quorum"
    remedy = (
        f"if it is gone, or belongs to the cluster whose snapshot was restored here: lictor force-leave "
        f"{shlex.quote(node)}; otherwise, {_start_command(mesh, node)}"
    )
    return Problem("server", DEGRADED, text, remedy, node=node)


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
    for server in sorted(mesh.non_voters - silent.keys()):
        text = f"server {server} does not vote yet, so it does not count toward the quorum"
        remedy = "do not stop another server until this succeeds: lictor operator autopilot health"
        problems["node", server] = Problem("non-voter", INFO, text, remedy, node=server)
    for check in silent.values():
        if check.node in mesh.former_servers:
            problems["node", check.node] = _former_server(mesh, check.node)
        elif check.node not in mesh.servers:
            text = (
                f"the agent on {check.node} is not responding, so its services are marked critical: "
                f"{one_line(check.output)}"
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
                service, failing, len(statuses), any(row.service.port for row in rows), mesh.entries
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


def _service_problem(
    service: str, failing: Sequence[InstanceStatus], count: int, has_port: bool, entries: Entries
) -> Problem:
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
    elif has_port and (remote := list(remote_references(entries.get((SERVICE_RESOLVER.name, service), {})))):
        level = DEGRADED
        text = f"no local instance of {service} is available, so calls depend on {join_names(remote)}: {why}"
    else:
        more = f" (and {len(failing) - 1} more with a problem)" if len(failing) > 1 else ""
        impact = f"nobody can call {service}"
        if cause == "unhealthy" or why.endswith(KEEPS_SERVING):
            impact = f"no instance of {service} is healthy"  # sidecars still call them
        elif cause == "sidecar" and not has_port:
            impact = f"{service} cannot reach its upstreams"
        level, text = STOPPED, f"{impact}: {why}{more}"
    return Problem(cause, level, text, remedy, service, node=first.node)
