"""A routing plan in the form of Consul's ``/v1/discovery-chain``."""

from typing import Any

from node.api.http.responses.chain import (
    Chain,
    ChainBalancer,
    ChainNode,
    ChainResolver,
    ChainRoute,
    ChainSplit,
    ChainTarget,
)
from raftstate.model.proxy.plan import (
    NO_TIMEOUT_S,
    Balancing,
    HashPolicy,
    HeaderChange,
    Node,
    Plan,
    ResolverNode,
    Route,
    RouterNode,
    Split,
    Target,
)
from raftstate.model.values.clusters import peer_of
from raftstate.model.values.durations import format_duration
from raftstate.state.step import to_plain

_DEFAULTS = Balancing()
_HASHING = ("maglev", "ring_hash")


def chain_response(plan: Plan, datacenter: str, trust_domain: str) -> Chain:
    """Return a plan as the ``Chain`` of Consul's response. An invalid plan also has ``Error``."""
    resolvers = {node.target: node for node in plan.nodes.values() if isinstance(node, ResolverNode)}
    rendered: Chain = {
        "ServiceName": plan.service,
        "Namespace": "default",
        "Partition": "default",
        "Datacenter": datacenter,
        "Protocol": plan.protocol or "tcp",
        "Default": plan.default,
        "StartNode": plan.start,
        "Nodes": {name: _node(plan, name, node) for name, node in plan.nodes.items()},
        "Targets": {
            id: _target(target, resolvers.get(id), datacenter, trust_domain) for id, target in plan.targets.items()
        },
    }
    if plan.error:
        rendered["Error"] = plan.error
    return rendered


def _node(plan: Plan, name: str, node: Node) -> ChainNode:
    if isinstance(node, RouterNode):
        routes: list[ChainRoute] = [
            {"Definition": _route(plan, route), "NextNode": route.next_node} for route in node.routes
        ]
        return {"Type": "router", "Name": name.partition(":")[2], "Routes": routes}
    if not isinstance(node, ResolverNode):
        splits = [_split(plan, split) for split in node.splits]
        splitter: ChainNode = {"Type": "splitter", "Name": name.partition(":")[2], "Splits": splits}
        if node.sticky:
            splitter["Sticky"] = node.sticky
        resolvers = (plan.nodes.get(split.next_node) for split in node.splits)
        hashing = (
            item.balancing
            for item in resolvers
            if isinstance(item, ResolverNode) and item.balancing.policy in _HASHING
        )
        if (first := next(hashing, None)) is not None:
            splitter["LoadBalancer"] = _balancer(first)
        return splitter
    resolver: ChainResolver = {
        "Default": node == ResolverNode(node.target),
        "ConnectTimeout": format_duration(node.connect_timeout_s),
        "Target": node.target,
    }
    if node.request_timeout_s:
        resolver["RequestTimeout"] = format_duration(node.request_timeout_s)
    if node.failover:
        resolver["Failover"] = {"Targets": list(node.failover)}
    rendered: ChainNode = {"Type": "resolver", "Name": node.target, "Resolver": resolver}
    if node.balancing.policy:
        rendered["LoadBalancer"] = _balancer(node.balancing)
    return rendered


def _balancer(balancing: Balancing) -> ChainBalancer:
    """Return a service-resolver's load balancer settings. As in Consul, defaults are omitted."""
    rendered: ChainBalancer = {"Policy": balancing.policy}
    ring = {}
    if balancing.ring_size_min != _DEFAULTS.ring_size_min:
        ring["MinimumRingSize"] = balancing.ring_size_min
    if balancing.ring_size_max != _DEFAULTS.ring_size_max:
        ring["MaximumRingSize"] = balancing.ring_size_max
    if ring:
        rendered["RingHashConfig"] = ring
    if balancing.choice_count != _DEFAULTS.choice_count:
        rendered["LeastRequestConfig"] = {"ChoiceCount": balancing.choice_count}
    if balancing.hash_policies:
        rendered["HashPolicies"] = [_hash_policy(part) for part in balancing.hash_policies]
    return rendered


def _hash_policy(part: HashPolicy) -> dict[str, Any]:
    cookie = {"Session": part.cookie_session, "TTL": round(part.cookie_ttl_s * 1e9), "Path": part.cookie_path}
    rendered = {
        "Field": part.field,
        "FieldValue": part.field_value,
        "CookieConfig": {name: value for name, value in cookie.items() if value},
        "SourceIP": part.source_ip,
        "Terminal": part.terminal,
    }
    return {name: value for name, value in rendered.items() if value}


def _route(plan: Plan, route: Route) -> dict[str, Any]:
    destination: dict[str, Any] = {
        "Service": _service_at(plan, route.next_node),
        "Namespace": "default",
        "PrefixRewrite": route.prefix_rewrite,
        "RequestTimeout": _route_timeout(route.request_timeout_s),
        "IdleTimeout": _route_timeout(route.idle_timeout_s),
        "NumRetries": route.num_retries,
        "RetryOnConnectFailure": route.retry_on_connect_failure,
        "RetryOn": list(route.retry_on),
        "RetryOnStatusCodes": list(route.retry_on_status_codes),
        **_changes(route.request_headers, route.response_headers),
    }
    http = {name: value for name, value in to_plain(route.match).items() if value}
    return {"Match": {"HTTP": http}, "Destination": {name: value for name, value in destination.items() if value}}


def _service_at(plan: Plan, name: str) -> str:
    """Return the service to which a node of the chain belongs."""
    node = plan.nodes.get(name)
    if isinstance(node, ResolverNode):
        return plan.targets[node.target].service
    return name.partition(":")[2].partition(".")[0]


def _split(plan: Plan, split: Split) -> ChainSplit:
    node = plan.nodes.get(split.next_node)
    target = plan.targets.get(node.target) if isinstance(node, ResolverNode) else None
    definition = {
        "Weight": split.weight,
        "Service": target.service if target is not None else "",
        "ServiceSubset": target.subset if target is not None else "",
        **_changes(split.request_headers, split.response_headers),
    }
    return {"Definition": definition, "Weight": split.weight, "NextNode": split.next_node}


def _changes(request: HeaderChange, response: HeaderChange) -> dict[str, Any]:
    pairs = (("RequestHeaders", request), ("ResponseHeaders", response))
    return {name: to_plain(change) for name, change in pairs if change}


def _target(target: Target, resolver: ResolverNode | None, datacenter: str, trust_domain: str) -> ChainTarget:
    subset = {"Filter": target.subset_filter, "OnlyPassing": target.only_passing} if target.subset else {}
    peer = peer_of(target.cluster)
    scope = f"{peer}.external" if peer else f"{target.cluster or datacenter}.internal"
    sni = f"{target.service}.default.{scope}.{trust_domain}"
    rendered: ChainTarget = {
        "ID": target.id,
        "Service": target.service,
        "ServiceSubset": target.subset,
        "Namespace": "default",
        "Partition": "default",
        "Datacenter": "" if peer else target.cluster or datacenter,
        "MeshGateway": {},
        "Subset": {name: value for name, value in subset.items() if value},
        "ConnectTimeout": format_duration(resolver.connect_timeout_s) if resolver is not None else "5s",
        "SNI": f"{target.subset}.{sni}" if target.subset else sni,
        "Name": f"{target.subset}.{sni}" if target.subset else sni,
    }
    if peer:
        rendered["Peer"] = peer
    return rendered


def _route_timeout(timeout_s: float) -> str:
    if timeout_s == NO_TIMEOUT_S:
        return format_duration(-1)
    return format_duration(timeout_s) if timeout_s else ""
