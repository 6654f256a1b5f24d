"""Finds the service that an application calls under the name of an upstream."""

from __future__ import annotations

from node.backend.selection.upstreams import resolve
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.collector.path import End
from proxy.authz import compile_policy
from raftstate.model.rows.catalog import InstanceHealth, ServiceInstance, ServiceProxy, Upstream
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
