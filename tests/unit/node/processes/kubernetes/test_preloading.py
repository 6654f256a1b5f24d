"""Which upstreams a pod's sidecar gets before its first call."""

from node.agent.proxy_config.preloading import preloaded_upstreams
from raftstate.model.proxy.transparent import ON_DEMAND_MAX, ClusterIpRoute, MeshService, upstream_name


def identity(namespace: str, ports: range) -> MeshService:
    routes = tuple(ClusterIpRoute("prod", "10.96.0.9", port, namespace=namespace) for port in ports)
    return MeshService(f"k8s_{namespace}_web", "240.0.0.1", routes=routes)


def test_the_own_namespace_comes_first_and_denied_ones_are_left_out() -> None:
    denied = identity("audit", range(1, 2))
    large = identity("billing", range(100, 100 + ON_DEMAND_MAX))
    own = identity("shop", range(2, 3))
    on_hosts = MeshService("db", "240.0.0.2")
    services = [on_hosts, denied, large, own, MeshService("cart_shop", "240.0.0.3")]
    intended = {upstream_name(service.name) for service in (on_hosts, large, own)}
    names = preloaded_upstreams(services, intended, "shop")
    assert names[:3] == [own.routes[0].upstream(own.name), upstream_name("cart_shop"), upstream_name("db")]
    assert names[3:] == [route.upstream(large.name) for route in large.routes[:-3]]
