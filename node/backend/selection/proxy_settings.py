"""Builds the settings of a sidecar's upstreams from its registration and entries, and converts the instances of a
target to endpoints. Does no I/O.

The registration takes precedence over ``service-defaults``, which takes precedence over ``proxy-defaults``.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from node.backend.selection.eligibility import Eligibility, eligibility
from raftstate.entries import BadEntry, exposed_by
from raftstate.model.proxy.expose import ExposedPath
from raftstate.model.proxy.plan import Plan, RouterNode, Target
from raftstate.model.proxy.protocol import protocol_of
from raftstate.model.proxy.settings import normalize_config
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.catalog import WARNING, InstanceHealth
from raftstate.model.rows.intention import ENFORCE, MODE_KEY, MODES
from raftstate.model.values.filter import compile_filter
from raftstate.model.values.name_case import name_key

_LIMITS = {
    "MaxConnections": "max_connections",
    "MaxPendingRequests": "max_pending_requests",
    "MaxConcurrentRequests": "max_concurrent_requests",
}
_PASSIVE = {
    "Interval": "interval",
    "MaxFailures": "max_failures",
    "EnforcingConsecutive5xx": "enforcing_consecutive_5xx",
    "MaxEjectionPercent": "max_ejection_percent",
    "BaseEjectionTime": "base_ejection_time",
}
"""Fields of entries, and their names in an upstream's ``config``."""
Entry = Mapping[str, Any]


def upstream_config(config: dict[str, Any], service: str, defaults: Entry | None, peer: str = "") -> dict[str, Any]:
    """Return the configuration of an upstream to ``service``. ``defaults`` is the caller's ``service-defaults``."""
    config = normalize_config(config)
    section = defaults.get("UpstreamConfig") if defaults else None
    if not isinstance(section, Mapping):
        return config
    merged = _upstream_part(section.get("Defaults"))
    overrides = [item for item in section.get("Overrides") or () if isinstance(item, Mapping)]
    for override in sorted(overrides, key=lambda item: bool(item.get("Peer"))):
        if override.get("Name") == service and (override.get("Peer") or "").lower() in ("", peer):
            merged = _merged(merged, _upstream_part(override))
    return _merged(merged, config)


def upstream_overrides(defaults: Entry | None) -> dict[str, dict[str, Any]]:
    """Return the configuration for each service that has an override in the caller's ``service-defaults``."""
    section = defaults.get("UpstreamConfig") if defaults else None
    if not isinstance(section, Mapping):
        return {}
    common = _upstream_part(section.get("Defaults"))
    overrides: dict[str, dict[str, Any]] = {}
    for override in section.get("Overrides") or ():
        if isinstance(override, Mapping) and (name := override.get("Name")) and not override.get("Peer"):
            overrides[name] = _merged(overrides.get(name, common), _upstream_part(override))
    return overrides


def with_gateway_limits(
    listener: SidecarUpstream, defaults: Entry, by_service: Mapping[str, Entry]
) -> SidecarUpstream:
    """Add `GatewayLimits` to a listener. A route's override the ``service-defaults``, which override ``defaults``."""
    if not (defaults or by_service):
        return listener
    base = _gateway_part(defaults)
    config = _merged(base, listener.config)
    overrides = {service: _merged(base, own) for service, own in listener.overrides.items()}
    for service, limits in by_service.items():
        overrides[service] = _merged(overrides.get(service, config), _gateway_part(limits))
    return msgspec.structs.replace(listener, config=config, overrides=overrides)


def _gateway_part(limits: Entry) -> dict[str, Any]:
    return _upstream_part({"Limits": limits, "PassiveHealthCheck": limits.get("PassiveHealthCheck")})


def _merged(base: dict[str, Any], override: dict[str, Any]) -> dict[str, Any]:
    merged = {**base, **override}
    if isinstance(base.get("limits"), dict) and isinstance(override.get("limits"), dict):
        merged["limits"] = {**base["limits"], **override["limits"]}
    return merged


def _upstream_part(part: Any) -> dict[str, Any]:
    if not isinstance(part, Mapping):
        return {}
    config: dict[str, Any] = {}
    if part.get("Protocol"):
        config["protocol"] = part["Protocol"]
    if part.get("ConnectTimeoutMs"):
        config["connect_timeout_ms"] = part["ConnectTimeoutMs"]
    if part.get("BalanceOutboundConnections"):
        config["balance_outbound_connections"] = part["BalanceOutboundConnections"]
    limits = part.get("Limits")
    if isinstance(limits, Mapping):
        config["limits"] = {name: limits[field] for field, name in _LIMITS.items() if limits.get(field) is not None}
    passive = part.get("PassiveHealthCheck")
    if isinstance(passive, Mapping):
        values = {name: passive[field] for field, name in _PASSIVE.items() if passive.get(field) is not None}
        if passive.get("Consecutive5xx"):
            values["max_failures"] = passive["Consecutive5xx"]
        config["passive_health_check"] = values
    return config


def mode_of(defaults: Entry | None, proxy_defaults: Entry | None) -> str:
    """Return a service's intention mode from ``service-defaults``, else from ``proxy-defaults``."""
    for entry in (defaults, proxy_defaults):
        meta = entry.get("Meta") if entry else None
        mode = meta.get(MODE_KEY) if isinstance(meta, Mapping) else None
        if mode in MODES:
            return str(mode)
    return ENFORCE


def exposed_paths(
    registered: tuple[ExposedPath, ...], defaults: Entry | None, proxy_defaults: Entry | None
) -> tuple[ExposedPath, ...]:
    """Return the paths that a sidecar exposes, from the first of the three sources that has any."""
    try:
        return registered or exposed_by(defaults).paths or exposed_by(proxy_defaults).paths
    except BadEntry:  # such entries are rejected when they are written
        return ()


def exposes_checks(*entries: Entry | None) -> bool:
    """Return whether any of the entries sets ``Expose.Checks``."""
    try:
        return any(exposed_by(entry).checks for entry in entries)
    except BadEntry:
        return False


def upstream_protocol(config: Mapping[str, Any], registered_protocol: str, plan: Plan) -> str:
    """Return an upstream's protocol. ``registered_protocol``: the protocol that all its instances share, or ``""``.

    A plan that routes by request determines the protocol itself.
    """
    has_router = isinstance(plan.nodes.get(plan.start), RouterNode)
    return (
        (plan.protocol if has_router else "") or protocol_of(config) or registered_protocol or plan.protocol or "tcp"
    )


def endpoint_of(
    row: InstanceHealth, target: Target | None = None, destination: str = "", *, uses_failing: bool = False
) -> Endpoint:
    """Convert an instance to an endpoint for a sidecar.

    ``destination`` is the service being called, which may be behind a terminating gateway. ``uses_failing``: see
    `eligibility`.
    """
    service = row.service
    proxy = row.service.proxy
    rating = eligibility(row, only_passing=target is not None and target.only_passing, uses_failing=uses_failing)
    own_name = _own_name(row)
    is_gateway = is_gateway_to(row, destination)
    port_name = target.port if target is not None else msgspec.UNSET
    if row.target_ports:
        port_name = row.target_ports.get(port_name or "") or msgspec.UNSET
    return Endpoint(
        node=service.node,
        address=row.dial_address(),
        port=service.port,
        service=destination if is_gateway else own_name,
        gateway=own_name if is_gateway else "",
        service_id=proxy.destination_service_id if proxy is not None else service.id,
        weight=service.weights.warning if row.status() == WARNING else service.weights.passing,
        zone=service.locality.get("Zone", "") or row.node.meta.get("zone", ""),
        healthy=rating is Eligibility.HEALTHY,
        meta=service.meta,
        maintenance=rating is Eligibility.NEVER or msgspec.UNSET,
        ports=proxy.local_service_ports if proxy is not None else msgspec.UNSET,
        port_name=port_name,
    )


def _own_name(row: InstanceHealth) -> str:
    proxy = row.service.proxy
    return proxy.destination_service_name if proxy is not None else row.service.service


def is_gateway_to(row: InstanceHealth, destination: str) -> bool:
    """Whether a row that is listed for a service is its terminating gateway, and not one of its instances."""
    own_name = _own_name(row)
    if row.target_ports or destination in ("", own_name):
        return False
    return name_key(own_name) != name_key(destination)


def selector(target: Target) -> Callable[[InstanceHealth], bool]:
    """Return a predicate for a target's instances. A filter selects no terminating gateway, which has no subsets.

    This function and the predicate raise :class:`raftstate.model.values.filter.BadFilter`.
    """
    if not target.subset_filter:
        return lambda row: _may_serve(row, target)
    predicate = compile_filter(target.subset_filter)
    return lambda row: (
        _may_serve(row, target)
        and not is_gateway_to(row, target.service)
        and bool(predicate(msgspec.to_builtins(row)))
    )


def _may_serve(row: InstanceHealth, target: Target) -> bool:
    """Whether a proxy serves a target's port. A terminating gateway refuses a call if its service lacks the port."""
    if row.target_ports:
        return (target.port or "") in row.target_ports
    if not target.port:
        return True
    proxy = row.service.proxy
    if proxy is None:
        return False
    is_gateway = name_key(proxy.destination_service_name) != name_key(target.service)
    return is_gateway or any(item.name == target.port for item in row.service.declared_ports)


def endpoint_sort_key(endpoint: Endpoint) -> tuple[str, str, int]:
    """Return an endpoint's sort key. The order is close to the one in which servers list instances."""
    return endpoint.service_id, endpoint.node, endpoint.port


def endpoints_of(
    rows: Iterable[InstanceHealth], target: Target | None = None, destination: str = ""
) -> tuple[Endpoint, ...]:
    """Return the endpoints of a service, or of one of its targets.

    See :func:`endpoint_of` for ``destination``. Raises :class:`raftstate.model.values.filter.BadFilter`.
    """
    destination = destination or (target.service if target is not None else "")
    matches = selector(target) if target is not None else None
    rows = list(rows)
    others = other_spellings((endpoint_of(row, None, destination).service for row in rows), destination)
    endpoints = (endpoint_of(row, target, destination) for row in filter(matches, rows))
    return tuple(sorted((item for item in endpoints if item.service not in others), key=endpoint_sort_key))


def other_spellings(registered: Iterable[str], service: str) -> set[str]:
    """Return the spellings that get none of a service's calls, given those of all instances that its name finds.

    ACLs match exact names, so ``DB`` may have another owner than ``db``. It is called only if ``db`` has no instance.
    """
    names = set(registered)
    if service not in names:
        return set()
    return {name for name in names if name != service and name_key(name) == name_key(service)}
