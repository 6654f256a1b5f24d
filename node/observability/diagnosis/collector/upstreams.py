"""Finds where a caller's upstreams lead."""

from collections.abc import Iterable, Sequence

from node.backend.selection.proxy_mode import outbound_port
from node.backend.selection.upstreams import resolve
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.collector.ends import End, defaults_of
from node.observability.diagnosis.instances import proxied_id
from node.observability.traffic.snapshot import ProxyState
from proxy.authz import compile_policy
from proxy.clusters.settings import panic_threshold
from raftstate.model.rows.catalog import CRITICAL, InstanceHealth, ServiceInstance, ServiceProxy, Upstream
from raftstate.model.rows.intention import Intention
from raftstate.model.values.identity import Identity


async def is_registered(collector: Collector, name: str) -> bool:
    """Whether a service or an instance has this name, even if the token cannot read it."""
    resolution = await collector.unfiltered.query("intentions.resolve", {"reference": name})
    return bool(resolution.value.get("Exists"))


async def behind_upstream(collector: Collector, source: End, destination: End) -> End:
    """If the destination is no service but one of the source's upstreams, return where that goes."""
    if source.cluster or destination.cluster or destination.instance:
        return destination
    if await is_registered(collector, destination.service):
        return destination
    sidecars = await collector.backend.query("health.connect", {"service": source.service})
    for row in sidecars.decode(list[InstanceHealth]):
        proxy = row.service.proxy
        if proxy is None or source.instance not in ("", proxy.destination_service_id):
            continue
        for upstream in proxy.upstreams:
            if upstream.label != destination.service:
                continue
            service = await _service_of(collector, proxy, upstream)
            if service and service != destination.service:
                return End(service, "", upstream.cluster(collector.datacenter), upstream.destination_port_name or "")
    return destination


async def _service_of(collector: Collector, proxy: ServiceProxy, upstream: Upstream) -> str:
    """Resolve an upstream as the sidecar's agent does, even if no intention allows it."""
    if not upstream.destination_port or upstream.cluster(collector.datacenter):
        return upstream.destination_name
    backend = collector.backend
    caller = Identity(proxy.destination_service_name, proxy.destination_service_id)
    services = await backend.query("catalog.services")
    on_port = await backend.query("catalog.services_by_port", {"port": upstream.destination_port})
    intentions = await backend.query(
        "intentions.match", {"by": "source", "name": caller.service, "instance": caller.instance}
    )
    policy = compile_policy(intentions.decode(list[Intention]), collector.default_allow)
    instances = on_port.decode(list[ServiceInstance])
    resolution = resolve(upstream, caller, proxy.local_service_port, services.value, instances, policy)
    return resolution.service or resolution.denied


async def is_transparent(collector: Collector, service: str, sidecars: Sequence[InstanceHealth]) -> bool:
    """Whether any of the caller's sidecars is in transparent mode, and so needs no declared upstream."""
    defaults, proxy_defaults = await defaults_of(collector, service)
    proxies = filter(None, (row.service.proxy for row in sidecars))
    if any(outbound_port(proxy, defaults, proxy_defaults) for proxy in proxies):
        return True
    # A sidecar that runs its app in a network namespace is transparent whatever its registration specifies.
    keys = {(row.node.node, proxied_id(row)) for row in sidecars}

    async def reports() -> list[ProxyState]:
        return [proxy for proxy in (await collector.traffic()).proxies if proxy.key in keys and proxy.connected]

    if not await reports() and any(row.status() != CRITICAL for row in sidecars):
        await collector.view.refresh()  # it has just started
    return any(proxy.transparent for proxy in await reports())


def sets_panic_threshold(sidecars: Iterable[InstanceHealth], service: str) -> bool:
    upstreams = (item for row in sidecars if row.service.proxy is not None for item in row.service.proxy.upstreams)
    return any(panic_threshold(item.config) for item in upstreams if item.destination_name == service)


def upstream_cluster(sidecars: Iterable[InstanceHealth], service: str, datacenter: str) -> str:
    """Return the cluster in which these sidecars call a service; the local one if any upstream is for that."""
    upstreams = (item for row in sidecars if row.service.proxy is not None for item in row.service.proxy.upstreams)
    return min((item.cluster(datacenter) for item in upstreams if item.destination_name == service), default="")


def has_upstream_for(
    sidecar: InstanceHealth, service: str, port_names: set[str], ports: set[int], cluster: str, datacenter: str
) -> bool:
    """Whether a sidecar has an upstream for a service in a cluster, by name or by port."""
    proxy = sidecar.service.proxy
    return proxy is None or any(
        (upstream.destination_name or upstream.upstream_name) == service or (upstream.destination_port or -1) in ports
        for upstream in proxy.upstreams
        if upstream.cluster(datacenter) == cluster and (upstream.destination_port_name or "") in port_names
    )
