"""Routes an Envoy's upstreams through mesh gateways. Pure.

Envoy identifies an endpoint by its address, so it cannot have one for each instance behind a gateway. The gateways
become the endpoints instead, and the remote gateway chooses the instance.
"""

from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from node.api.envoy.types import EnvoyConfig
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.mesh_gateway import GatewayPath, RoutedName, service_route
from raftstate.model.values.caller_name import hashed_label

_AVOIDED = "avoided"


def routed_name(upstream: SidecarUpstream, target: Target) -> RoutedName | None:
    """Return the name by which gateways route to a target; None if its instances are dialed directly."""
    path = upstream.gateway_paths.get(target.cluster)
    if path is None:
        return None
    route = service_route(target.service, target.subset_filter, only_passing=target.only_passing)
    return RoutedName(route, path.cluster_label)


def through_gateways(upstream: SidecarUpstream) -> SidecarUpstream:
    """Replace the instances behind mesh gateways with those gateways. Their ``service_id`` is the route."""
    if upstream.plan is None or not upstream.gateway_paths:
        return upstream
    targets = dict(upstream.targets)
    for id, target in upstream.plan.targets.items():
        if (name := routed_name(upstream, target)) is not None and (instances := targets.get(id)):
            gateway = Endpoint(
                "",
                "",
                0,
                target.service,
                name.route,
                healthy=any(instance.healthy for instance in instances),
                meta=_avoided(instances),
                cluster=target.cluster,
            )
            is_usable = any(instance.in_service for instance in instances)
            addresses = upstream.gateway_paths[target.cluster].addresses if is_usable else ()
            targets[id] = tuple(replace(gateway, address=host, port=port) for host, port in addresses)
    return replace(upstream, targets=targets)


def _avoided(instances: Sequence[Endpoint]) -> dict[str, str]:
    """Return the ``meta`` of a gateway's endpoint: a digest of the instances that the gateway does not choose."""
    has_healthy = any(item.healthy for item in instances)
    avoided = [item for item in instances if not (item.healthy if has_healthy else item.in_service)]
    names = [name for item in avoided for name in (item.node, item.service_id)]
    return {_AVOIDED: hashed_label(*names)} if names else {}


def with_failover(
    groups: Sequence[Sequence[Endpoint]], paths: Mapping[str, GatewayPath], is_revoked: Callable[[Endpoint], bool]
) -> Sequence[Sequence[Endpoint]]:
    """Mark the targets whose path is down as unhealthy, if a later target is usable.

    Otherwise they keep their calls, because the path may work although a check fails or the servers are unreachable.
    """
    down = {cluster for cluster, path in paths.items() if path.problem}
    if not down:
        return groups
    result: list[Sequence[Endpoint]] = []
    has_fallback = False
    for group in reversed(groups):
        result.append(
            [replace(item, healthy=False) if has_fallback and item.cluster in down else item for item in group]
        )
        has_fallback |= any(item.healthy and item.cluster not in down and not is_revoked(item) for item in group)
    return result[::-1]


def without_repeated_gateways(groups: Sequence[Sequence[Endpoint]]) -> list[list[Endpoint]]:
    """Keep each gateway only for the first healthy target that it leads to, because Envoy ignores repetitions."""
    chosen: dict[tuple[str, int], Endpoint] = {}
    for endpoint in sorted(
        (item for group in groups for item in group if item.cluster), key=lambda item: not item.healthy
    ):
        chosen.setdefault((endpoint.address, endpoint.port), endpoint)
    return [
        [item for item in group if not item.cluster or chosen[item.address, item.port] is item] for group in groups
    ]


def target_locality(endpoint: Endpoint) -> EnvoyConfig:
    """Return the ``locality`` field that keeps the pooled connections of different targets apart.

    When a failover gives an address to another target, Envoy updates the host in place and keeps its connections,
    which are still routed to the old target. It replaces the host and drains them only if the locality has changed.
    The same holds for connections that a gateway has routed to an instance that no longer gets calls.
    """
    if not endpoint.cluster:
        return {}
    route = gateway_route(endpoint)
    sub_zone = route and route + endpoint.meta.get(_AVOIDED, "")
    return {"locality": {"region": endpoint.cluster, "zone": endpoint.service, "sub_zone": sub_zone}}


def gateway_route(endpoint: Endpoint) -> str:
    """Return the route of an endpoint that stands for a gateway; empty for an instance."""
    return "" if endpoint.node else endpoint.service_id
