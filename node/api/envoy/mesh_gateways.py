"""Routes an Envoy's upstreams through mesh gateways. Pure.

Envoy identifies an endpoint by its address, so it cannot have one for each instance behind a gateway. The gateways
become the endpoints instead, and the remote gateway chooses the instance.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from node.api.envoy.types import EnvoyConfig
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.mesh_gateway import GatewayPath, RoutedName, service_route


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
            healthy = any(instance.healthy for instance in instances)
            targets[id] = tuple(
                Endpoint("", host, port, target.service, name.route, healthy=healthy, cluster=target.cluster)
                for host, port in upstream.gateway_paths[target.cluster].addresses
            )
    return replace(upstream, targets=targets)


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
    """
    if not endpoint.cluster:
        return {}
    return {"locality": {"region": endpoint.cluster, "zone": endpoint.service, "sub_zone": gateway_route(endpoint)}}


def gateway_route(endpoint: Endpoint) -> str:
    """Return the route of an endpoint that stands for a gateway; empty for an instance."""
    return "" if endpoint.node else endpoint.service_id
