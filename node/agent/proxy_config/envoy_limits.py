"""Adapts a finished configuration for Envoy, which lacks named ports and terminating gateways. Pure."""

from itertools import chain

from msgspec.structs import replace

from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.rows.catalog import ServiceProxy
from raftstate.model.rows.intention import Intention, for_port
from raftstate.model.rows.ports import default_port_name


def for_envoy(upstream: SidecarUpstream) -> SidecarUpstream:
    """Return an upstream without the targets that Envoy cannot call."""
    return without_gateways(without_named_ports(upstream))


def on_demand_for_envoy(upstream: SidecarUpstream) -> SidecarUpstream:
    """Adapt an upstream of transparent mode. A Kubernetes route, which has no plan, bypasses `for_envoy`."""
    return without_named_ports(upstream) if upstream.plan is None else upstream


def intentions_for_envoy(intentions: tuple[Intention, ...], settings: ServiceProxy) -> tuple[Intention, ...]:
    """Return the intentions for the default port, which is the only one that Envoy serves."""
    return tuple(for_port(intentions, default_port_name(settings.local_service_ports)))


def without_gateways(upstream: SidecarUpstream) -> SidecarUpstream:
    """Adapt an upstream for Envoy, which cannot use terminating gateways.

    If the upstream includes an external service, it is replaced by an error.
    """
    instances = chain(upstream.endpoints, *upstream.targets.values())
    if (external := next((instance for instance in instances if instance.gateway), None)) is None:
        return upstream
    text = (
        f"{external.service} is an external service, and only a Lictor sidecar can reach it through the "
        f"terminating gateway {external.gateway}; replace Envoy with a Lictor sidecar"
    )
    return replace(upstream, error=text, endpoints=(), plan=None, targets={})


def without_named_ports(upstream: SidecarUpstream) -> SidecarUpstream:
    """Adapt an upstream for Envoy, which would deliver its calls to the default port."""
    plan = upstream.plan
    named = [target for target in plan.targets.values() if target.port] if plan is not None else []
    if plan is not None and named and (plan.http_routes or len(named) < len(plan.targets)):  # the others keep working
        return replace(upstream, targets=upstream.targets | {target.id: () for target in named})
    if port := next((item.port for item in named), "") or next((item.port_name for item in upstream.endpoints), ""):
        text = (
            f"only a Lictor proxy can call the port {port}, which is not the default port; replace Envoy with a "
            "Lictor sidecar"
        )
        return replace(upstream, error=text, endpoints=(), plan=None, targets={})
    return upstream
