"""Diagnoses one instance: problems with its agent, sidecar or application that prevent calls. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator, Sequence

from node.diagnosis.restart import namespace_flags, restart_command, uses_envoy
from node.queries.external_checks import EXTERNAL_NODE, is_set
from raftstate.model.catalog import (
    CRITICAL,
    SERF_HEALTH,
    SIDECAR_CHECK,
    TOKEN_CHECK_SUFFIX,
    TYPE_MAINTENANCE,
    Check,
    InstanceHealth,
)
from raftstate.model.clusters import describe_cluster, peer_of, split_qualified_name
from raftstate.model.sidecar import ProbeResult
from raftstate.model.transparent import NOT_ATTACHED
from raftstate.model.wire import Wire
from raftstate.model.wording import HUNG

OUTPUT_CHARS = 300
NOT_REGISTERED = "none is registered"
"""The sidecar problem of an instance that has no sidecar in the catalog."""

NODE_MAINTENANCE, SERVICE_MAINTENANCE = "_node_maintenance", "_service_maintenance:"


class Reason(Wire, frozen=True):
    """The first problem that blocks a call."""

    cause: str
    text: str
    """A sentence that describes the problem."""
    remedy: str = ""
    """What to do, often a command."""


class InstanceStatus(Wire, frozen=True):
    """An instance of the caller or the callee.

    Most text fields describe a problem, and are empty if there is none.
    """

    id: str
    node: str
    agent: str = ""
    """The output of the node's health check, if the agent is down."""
    sidecar: str = ""
    """Why it has no working sidecar."""
    restart: str = ""
    """The command that restarts its sidecar with the existing registration; empty if none is registered."""
    acl_token: str = ""
    """Why its sidecar's ACL token was rejected."""
    failing: str = ""
    """The first critical check of the app, with its output."""
    maintenance: Check | None = None
    """The maintenance check, if the instance or its node is in maintenance mode."""
    clock: str = ""
    """The node's clock skew warning."""
    revoked: str = ""
    """A description of the revocation that applies to its identity."""
    service_revoked: bool = False
    """Whether ``revoked`` applies to the whole service."""
    ejected: str = ""
    """Callees only: why the caller's sidecar has ejected it."""
    jwt_error: str = ""
    """Callees only: why its sidecar cannot verify the JWTs that the intentions require."""
    probe: ProbeResult | None = None
    """Callees only: the result of the probe; None if it was not probed."""
    cluster: str = ""
    """The linked cluster that it is in, where only its health is known."""
    service: str = ""
    """Callees in another cluster only: its service, which may be a failover target."""
    hung: str = ""
    """Callees only: the agent's evidence that the application is stopped or hung."""
    lacks_gateway: bool = False
    """Whether it is on an external node that no running terminating gateway serves."""

    external: bool = False
    """Whether its node has no agent, so that other agents run its health checks."""
    uses_envoy: bool = False
    """Whether its sidecar is Envoy."""
    local_only: bool = False
    """Whether its sidecar or agent runs an older release, which makes and accepts no calls between clusters."""
    namespace: tuple[str, ...] = ()
    """The flags with which its sidecar puts the app in a network namespace."""
    linked_to: tuple[str, ...] = ()
    """With ``lacks_gateway``: the terminating gateways whose entries list its service."""

    @property
    def display_name(self) -> str:
        """The display name in messages: ``INSTANCE on NODE``."""
        return f"{self.id} on {self.node}"

    @property
    def is_usable(self) -> bool:
        """Whether callers consider it healthy."""
        return not (self.agent or self.sidecar or self.failing or self.revoked)


def blockers(instance: InstanceStatus, service: str) -> Iterator[Reason]:
    """Yield the problems that prevent an instance from making or receiving calls, regardless of the peer."""
    if instance.agent:
        yield Reason(
            "agent",
            f"{instance.id} runs on {instance.node}, whose agent is not responding: {instance.agent}",
            f"start the agent on {instance.node}; if it is running, check its log and that it can reach the servers "
            "on port 8300",
        )
    if instance.lacks_gateway and instance.linked_to:
        yield Reason(
            "outside",
            f"{service} is an external service, and its terminating gateway {instance.linked_to[0]} is not running",
            f"on its host: lictor gateway -kind terminating {shlex.quote(instance.linked_to[0])}",
        )
    elif instance.lacks_gateway:
        yield Reason(
            "outside",
            f"{service} is an external service, and no running terminating gateway serves it",
            f"add {service} to a terminating-gateway entry and start the gateway with lictor gateway NAME; see "
            "docs/tasks/egress.md",
        )
    if instance.acl_token:
        yield token_reason(f"the sidecar of {instance.display_name}", instance.node, instance.acl_token)
    if instance.sidecar.startswith(NOT_ATTACHED):
        yield _detached(instance)
    elif instance.sidecar:
        start_command = (
            f"lictor connect -name {shlex.quote(service)} -service-id {shlex.quote(instance.id)}, with -upstreams "
            "for the services that it calls, or with -transparent -- COMMAND"
        )
        remedy = f"on {instance.node}: {instance.restart or start_command}"
        if instance.sidecar.endswith(HUNG):  # a second process would be rejected while this one is connected
            remedy = f"resume its process, or kill it and then run {remedy}"
        elif instance.uses_envoy:  # a frozen Envoy disconnects, but keeps its ports and shares them with a new one
            remedy = f"if its Envoy process is stopped or hung, kill it first (kill -9); then run {remedy}"
        yield Reason("sidecar", f"{instance.display_name} has no running sidecar: {instance.sidecar}", remedy)
    if instance.revoked:
        flags = shlex.join(("-service", service) if instance.service_revoked else ("-service-id", instance.id))
        yield Reason(
            "revoked",
            f"the identity of {instance.id} is revoked: {instance.revoked}",
            f"lictor identity restore {flags}",
        )


def _detached(instance: InstanceStatus) -> Reason:
    """Return the diagnosis for a running sidecar whose container or network namespace is gone."""
    action = "start the container"
    if instance.namespace[:1] == ("-netns",):
        action = "create the network namespace and start the application in it"
    return Reason(
        "app",
        f"the application {instance.display_name} is down: {instance.sidecar}",
        f"on {instance.node}: {action}. Its sidecar is running and attaches automatically; if not, read its log",
    )


def remote_allow_remedy(source: str, destination: str, *, replace: bool = False) -> str:
    """Return how to allow calls to a destination such as ``api@dc2``, whose own cluster authorizes them."""
    service, cluster = split_qualified_name(destination)
    if peer := peer_of(cluster):
        return f"the operator of peer {peer} must allow {source} from this cluster, in the intentions of {service}"
    flags = " -replace" if replace else ""
    command = f"lictor intentions create{flags} -datacenter {shlex.join((cluster, source, service))}"
    return f"to allow these calls: {command}"


def remote_app_remedy(destination: str) -> str:
    """Return the remedy for a failing service such as ``api@dc2``; empty for a local service."""
    service, cluster = split_qualified_name(destination)
    return f"check {service} and its log in {describe_cluster(cluster)}" if cluster else ""


def exited_app(instance: InstanceStatus) -> Reason | None:
    """Return the diagnosis for an instance whose application and sidecar are both down or detached, or else None."""
    if instance.sidecar.startswith(NOT_ATTACHED) and not instance.agent and instance.maintenance is None:
        return _detached(instance)
    is_running = instance.acl_token or instance.sidecar.endswith(HUNG)
    if (
        not (instance.sidecar and instance.failing)
        or instance.agent
        or instance.maintenance is not None
        or is_running
    ):
        return None
    command = f": {instance.restart}" if instance.namespace else ""
    restart = (
        f"start it again with its sidecar{command}; in a local cluster: "
        f"lictor cluster start {shlex.quote(instance.id)}"
    )
    if instance.id.startswith("_nomad-"):
        restart = "restart its allocation: nomad alloc restart"
    return Reason(
        "app",
        f"the application {instance.display_name} is down: it is failing health check {instance.failing}. Its "
        "sidecar is not running either (a sidecar that starts the application also exits with it)",
        f"check the application's log on {instance.node}, then {restart}",
    )


def hung_app(instance: str, evidence: str) -> Reason:
    """Return the diagnosis for an application whose port is open, but which does not respond."""
    return Reason("app", f"the application {instance} is not responding: {evidence}", "resume or restart it")


def token_reason(subject: str, node: str, error: str) -> Reason:
    """Return the diagnosis for a sidecar or gateway whose ACL token was rejected."""
    return Reason(
        "sidecar",
        f"{subject} no longer receives configuration: {error}",
        f"on {node}: restart it with a valid ACL token, or restore the permissions of the token that it used",
    )


def token_error(checks: Iterable[Check]) -> str:
    """Return why a sidecar's ACL token was rejected, according to its checks; empty if it was accepted."""
    rejected = (check for check in checks if check.status == CRITICAL and check.check_id.endswith(TOKEN_CHECK_SUFFIX))
    return next(map(_output, rejected), "")


def health_problem(instance: InstanceStatus, service: str) -> Reason | None:
    """Return why an instance is unhealthy, according to its checks, or None."""
    if instance.maintenance is not None and instance.cluster:
        remedy = f"when maintenance is finished, in {describe_cluster(instance.cluster)}: lictor maint -disable"
        return Reason("unhealthy", f"{instance.display_name} is in maintenance mode", f"{remedy} [-service ID]")
    if instance.maintenance is not None:
        flags = "" if instance.maintenance.check_id == NODE_MAINTENANCE else f" -service {shlex.quote(instance.id)}"
        reason = " ".join(instance.maintenance.notes.split()) or "no reason given"
        text = f"{instance.display_name} is in maintenance mode: {reason}"
        return Reason(
            "unhealthy", text, f"when maintenance is finished, on {instance.node}: lictor maint -disable{flags}"
        )
    if instance.failing:
        text = f"{instance.display_name} is failing health check {instance.failing}"
        if instance.cluster:
            return Reason("unhealthy", text, f"fix {instance.id} in {describe_cluster(instance.cluster)}")
        if instance.failing.startswith(repr(SIDECAR_CHECK)):
            return Reason(
                "unhealthy", text, f"its proxy has not refreshed this check: read its log on {instance.node}"
            )
        if instance.external:
            return Reason(
                "unhealthy",
                text,
                f"check {instance.id} on its host; to see which agent runs the health check: lictor catalog external",
            )
        return Reason(
            "unhealthy", text, f"fix the application or its health check: lictor health {shlex.quote(service)}"
        )
    return None


def instance_status(
    app: InstanceHealth, proxies: Iterable[InstanceHealth], clock: str = "", revoked: str = ""
) -> InstanceStatus:
    """Return an instance with its problems. ``proxies`` may include the sidecars of other instances."""
    node, service = app.node.node, app.service
    sidecars = [row for row in proxies if row.node.node == node and proxied_id(row) == service.id]
    external = is_set(app.node.meta, EXTERNAL_NODE)
    lacks_gateway = external and not sidecars
    critical = [check for check in app.checks if check.status == CRITICAL]
    maintenance_checks = [
        check for check in critical if check.check_id.startswith((NODE_MAINTENANCE, SERVICE_MAINTENANCE))
    ]
    return InstanceStatus(
        service.id,
        node,
        agent=next((_output(check) for check in critical if check.check_id == SERF_HEALTH), ""),
        sidecar="" if lacks_gateway else _sidecar_problem(sidecars),
        restart=restart_command(service, sidecars),
        acl_token=token_error(check for row in sidecars for check in row.checks),
        failing=next(
            (f"{check.name!r}: {_output(check)}" for check in critical if check.check_id != SERF_HEALTH), ""
        ),
        maintenance=next(iter(maintenance_checks), None),
        clock=clock,
        revoked=revoked,
        lacks_gateway=lacks_gateway,
        external=external,
        uses_envoy=uses_envoy(service, sidecars),
        namespace=tuple(namespace_flags(sidecars)),
    )


def proxied_id(row: InstanceHealth) -> str:
    """Return the ID of the instance that a sidecar proxies. For a Connect-native instance, return its own ID."""
    return row.service.proxy.destination_service_id if row.service.proxy is not None else row.service.id


def gateways_among(proxies: Iterable[InstanceHealth], service: str) -> list[str]:
    """Return the terminating gateways that serve an external service; none for a service with sidecars."""
    serving = {
        row.service.proxy.destination_service_name if row.service.proxy is not None else row.service.service
        for row in proxies
    }
    return sorted(serving) if service.lower() not in {name.lower() for name in serving} else []


def _sidecar_problem(own: Sequence[InstanceHealth]) -> str:
    if not own:
        return NOT_REGISTERED
    for row in own:
        critical = [check for check in row.checks if check.status == CRITICAL and check.service_id == row.service.id]
        # Alias checks reflect the app.
        if not (failures := [check for check in critical if check.type not in ("alias", TYPE_MAINTENANCE)]):
            return ""
    return _output(failures[0])


def _output(check: Check) -> str:
    return " ".join(check.output.split())[:OUTPUT_CHARS] or f"check {check.name!r} is critical"
