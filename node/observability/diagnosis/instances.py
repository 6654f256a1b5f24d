"""The status of an instance, from the catalog rows and health checks of its application and its sidecar."""

import shlex
from collections.abc import Iterable, Sequence

from node.backend.selection.external_checks import EXTERNAL_NODE, is_set
from node.observability.traffic import text_facts
from raftstate.model.proxy.settings import resolve_settings
from raftstate.model.proxy.sidecar import ProbeResult
from raftstate.model.proxy.sidecar_facts import DownReason, SidecarFacts, facts_in
from raftstate.model.rows.catalog import (
    ALIAS_CHECK_SUFFIX,
    ALL_GATEWAYS,
    CRITICAL,
    KIND_MESH_GATEWAY,
    SERF_HEALTH,
    SIDECAR_SUFFIX,
    TOKEN_CHECK_SUFFIX,
    TYPE_MAINTENANCE,
    Check,
    InstanceHealth,
    ServiceInstance,
)
from raftstate.model.values.address import LOOPBACK
from raftstate.model.values.pods import READY_CHECK, object_of
from raftstate.model.wire import Wire

OUTPUT_CHARS = 300
NOT_REGISTERED = "none is registered"
"""The sidecar problem of an instance that has no sidecar in the catalog."""
NODE_MAINTENANCE = "_node_maintenance"
SERVICE_MAINTENANCE = "_service_maintenance:"


class InstanceStatus(Wire, frozen=True):
    """An instance of the caller or the callee.

    Most text fields describe a problem, and are empty if there is none.
    """

    id: str
    node: str
    agent_error: str = ""
    """The output of the node's health check, if the agent is down."""
    sidecar_error: str = ""
    """Why it has no working sidecar."""
    down_reason: DownReason = DownReason.UNKNOWN
    """The reason code for ``sidecar_error``."""
    restart_command: str = ""
    """The command that restarts its sidecar with the existing registration; empty if none is registered."""
    token_error: str = ""
    """Why its sidecar's ACL token was rejected."""
    keeps_serving: bool = False
    """Whether its sidecar accepts calls in spite of ``token_error``."""
    check_error: str = ""
    """The first critical check of the app, with its output."""
    failing_check_name: str = ""
    """The name of that check."""
    alias_error: str = ""
    """The output of its sidecar's critical alias check. If the instance is usable, its app has not listened yet."""
    maintenance_check: Check | None = None
    """The maintenance check, if the instance or its node is in maintenance mode."""
    clock_warning: str = ""
    """The node's clock skew warning."""
    revocation: str = ""
    """A description of the revocation that applies to its identity."""
    is_service_revoked: bool = False
    """Whether ``revocation`` applies to the whole service."""
    is_revoked_on_node: bool = False
    """Whether ``revocation`` spares the instances with its ID on other nodes."""
    unnamed: str = ""
    """Why a rule for this instance does not match it."""
    has_unmatched_revocation: bool = False
    ejection_reason: str = ""
    """Callees only: why the caller's sidecar has ejected it."""
    outlier_reason: str = ""
    """Callees only: how it does worse than the others, as the caller's sidecar measures it."""
    probe: ProbeResult | None = None
    """Callees only: the result of the probe; None if it was not probed."""
    cluster: str = ""
    """The linked cluster that it is in, where only its health is known."""
    service: str = ""
    """Callees in another cluster only: its service, which may be a failover target."""
    hang_evidence: str = ""
    """Callees only: the agent's evidence that the application is stopped or hung."""
    lacks_gateway: bool = False
    """Whether it is on an external node that no running terminating gateway serves."""

    is_external: bool = False
    """Whether its node has no agent, so that other agents run its health checks."""
    uses_envoy: bool = False
    """Whether its sidecar is Envoy."""
    namespace_flags: tuple[str, ...] = ()
    """The flags with which its sidecar puts the app in a network namespace."""
    linked_gateways: tuple[str, ...] = ()
    """With ``lacks_gateway``: the terminating gateways whose entries list its service."""
    dialed: tuple[str, int] | None = None
    """The address and the port at which its sidecar connects to it."""
    port: int = 0
    """Its registered port."""
    is_shared: bool = False
    """Whether its sidecar last ran in a shared proxy."""
    kubernetes_object: tuple[str, ...] = ()
    """The kind, namespace and name of its pod or Service, if it has one."""
    unready_reason: str = ""
    """Why Kubernetes does not consider it ready."""
    check_did_not_run: bool = False
    """Whether ``check_error`` is only a lack of descriptors in the process that runs the check."""

    @property
    def display_name(self) -> str:
        """The display name in messages: ``INSTANCE on NODE``, or ``pod NAMESPACE/NAME on NODE``."""
        name = "{} {}/{}".format(*self.kubernetes_object) if self.kubernetes_object else self.id
        return f"{name} on {self.node}"

    @property
    def key(self) -> tuple[str, str]:
        """Its node and ID."""
        return self.node, self.id

    @property
    def is_running(self) -> bool:
        """Whether its agent and its sidecar are up."""
        return not (self.agent_error or self.sidecar_error)

    @property
    def is_usable(self) -> bool:
        """Whether callers consider it healthy."""
        return not (self.agent_error or self.sidecar_error or self.check_error or self.revocation)


def instance_status(
    app: InstanceHealth, proxies: Iterable[InstanceHealth], *, needs_proxy: bool = True
) -> InstanceStatus:
    """Return an instance with its problems. ``proxies`` may include the sidecars of other instances.

    ``needs_proxy``: whether it is a problem that it has no sidecar or terminating gateway.
    """
    node = app.node.node
    service = app.service
    sidecars = [row for row in proxies if row.node.node == node and proxied_id(row) == service.id]
    external = is_set(app.node.meta, EXTERNAL_NODE)
    lacks_gateway = external and needs_proxy and not sidecars
    critical = [check for check in app.checks if check.status == CRITICAL]
    maintenance_checks = [
        check for check in critical if check.check_id.startswith((NODE_MAINTENANCE, SERVICE_MAINTENANCE))
    ]
    failing = next((check for check in critical if check.check_id != SERF_HEALTH), None)
    sidecar_check = _failed_sidecar_check(sidecars)
    token_check = _failed_check(sidecars, TOKEN_CHECK_SUFFIX)
    lacks_sidecar = needs_proxy and not external and not sidecars
    return InstanceStatus(
        service.id,
        node,
        agent_error=next((_output(check) for check in critical if check.check_id == SERF_HEALTH), ""),
        sidecar_error=NOT_REGISTERED if lacks_sidecar else _output(sidecar_check),
        down_reason=_down_reason(sidecar_check),
        restart_command=restart_command(service, sidecars),
        token_error=_output(token_check),
        keeps_serving=_down_reason(token_check) is DownReason.STILL_SERVING,
        check_error=f"{failing.name!r}: {_output(failing)}" if failing else "",
        failing_check_name=failing.name if failing else "",
        check_did_not_run=failing is not None and text_facts.lacks_descriptors(failing),
        alias_error=_output(_failed_check(sidecars, ALIAS_CHECK_SUFFIX)),
        maintenance_check=next(iter(maintenance_checks), None),
        lacks_gateway=lacks_gateway,
        is_external=external,
        uses_envoy=uses_envoy(service, sidecars),
        is_shared=any(facts.is_shared for facts in _facts(sidecars)),
        namespace_flags=namespace_flags(sidecars),
        dialed=_dialed_by(sidecars),
        port=service.port,
        kubernetes_object=object_of(service.meta),
        unready_reason=next((_output(check) for check in critical if check.check_id.startswith(READY_CHECK)), ""),
    )


def _dialed_by(sidecars: Sequence[InstanceHealth]) -> tuple[str, int] | None:
    for row in sidecars:
        proxy = row.service.proxy
        if proxy is not None and proxy.local_service_port:
            return proxy.local_service_address or LOOPBACK, proxy.local_service_port
    return None


def proxied_id(row: InstanceHealth) -> str:
    """Return the ID of the instance that a sidecar proxies. For a Connect-native instance, return its own ID."""
    return row.service.proxy.destination_service_id if row.service.proxy is not None else row.service.id


def gateways_among(proxies: Iterable[InstanceHealth], service: str) -> list[str]:
    """Return the terminating gateways that serve an external service; none for a service with sidecars."""
    serving = {
        row.service.proxy.destination_service_name if row.service.proxy is not None else row.service.service
        for row in proxies
        if not row.target_ports
    }
    return sorted(serving) if service.lower() not in {name.lower() for name in serving} else []


def _failed_sidecar_check(sidecars: Sequence[InstanceHealth]) -> Check | None:
    """Return a critical check of an instance's sidecars, unless one of them works. Alias checks reflect the app."""
    failed = None
    for row in sidecars:
        critical = [check for check in row.checks if check.status == CRITICAL and check.service_id == row.service.id]
        failed = next((check for check in critical if check.type not in ("alias", TYPE_MAINTENANCE)), None)
        if failed is None:
            break
    return failed


def _output(check: Check | None) -> str:
    if check is None:
        return ""
    return " ".join(check.output.split())[:OUTPUT_CHARS] or f"check {check.name!r} is critical"


def _failed_check(sidecars: Sequence[InstanceHealth], suffix: str) -> Check | None:
    critical = (check for row in sidecars for check in row.checks if check.status == CRITICAL)
    return next((check for check in critical if check.check_id.endswith(suffix)), None)


def _facts_of(check: Check) -> SidecarFacts:
    return facts_in(check) or SidecarFacts()


def _facts(sidecars: Sequence[InstanceHealth]) -> list[SidecarFacts]:
    return [_facts_of(check) for row in sidecars for check in row.checks]


def _down_reason(check: Check | None) -> DownReason:
    return DownReason.UNKNOWN if check is None else _facts_of(check).down_reason


def is_envoy(sidecar: InstanceHealth) -> bool:
    """Whether the last process of a sidecar was Envoy."""
    return any(facts.is_envoy for facts in _facts([sidecar]))


def restart_command(app: ServiceInstance, proxies: Sequence[InstanceHealth]) -> str:
    """Return the command for an instance; empty if no sidecar is registered. ``proxies``: its sidecars."""
    if app.kind in ALL_GATEWAYS:
        return shlex.join(("lictor", "gateway", *_gateway_arguments(app, proxies)))
    if not proxies:
        return ""
    if uses_envoy(app, proxies):
        return shlex.join(("lictor", "connect", "envoy", "-proxy-id", proxies[0].service.id))
    return shlex.join(("lictor", "connect", "-sidecar-for", app.id, *namespace_flags(proxies)))


def namespace_flags(proxies: Sequence[InstanceHealth]) -> tuple[str, ...]:
    """Return the flags with which an instance's sidecar last put its app in a network namespace, if it did."""
    return next((facts.namespace_flags for facts in _facts(proxies) if facts.namespace_flags), ())


def uses_envoy(app: ServiceInstance, proxies: Sequence[InstanceHealth]) -> bool:
    """Whether an instance's sidecar is Envoy. ``proxies``: its sidecars."""
    if app.kind in ALL_GATEWAYS or not proxies:
        return False
    row = proxies[0]
    # Only Envoy runs with a non-default ID.
    return row.service.id != app.id + SIDECAR_SUFFIX or is_envoy(row)


def _gateway_arguments(gateway: ServiceInstance, proxies: Sequence[InstanceHealth]) -> list[str]:
    """Return the gateway's name and flags. The registration supplies the address and port."""
    words = [gateway.service]
    if gateway.id != gateway.service:
        words += "-id", gateway.id
    if gateway.kind == KIND_MESH_GATEWAY:
        return [*words, "-kind", "mesh"]
    proxy = proxies[0].service.proxy if proxies else None
    if proxy is not None and (address := resolve_settings(proxy.config).bind_address):
        words += "-bind-address", address
    return words
