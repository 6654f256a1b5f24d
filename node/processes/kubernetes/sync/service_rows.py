"""Converts a Service to the row from which the servers derive its routes. Pure."""

from collections.abc import Container, Iterator, Sequence

from node.processes.kubernetes.objects import EndpointSlice, Service
from raftstate.model.proxy.transparent import extra_address_problem
from raftstate.model.rows.kubernetes import KubernetesService, PortMapping
from raftstate.model.rows.ports import PORTS_MAX, numbered_port, port_name_problem


def row_of(
    service: Service, slices: Sequence[EndpointSlice], mesh_pods: Container[str], cluster: str
) -> KubernetesService | None:
    """Return a Service's row; None if it is only a DNS alias. ``mesh_pods`` has the UIDs of injected pods."""
    spec = service.spec
    if spec.type == "ExternalName":
        return None
    endpoints = (endpoint for item in slices for endpoint in item.endpoints or ())
    ready = [endpoint for endpoint in endpoints if endpoint.conditions.ready is not False]
    listed = {address for endpoint in ready for address in endpoint.addresses}
    has_affinity = spec.session_affinity == "ClientIP"
    return KubernetesService(
        cluster,
        *service.key,
        addresses=tuple(address for address in spec.cluster_ips if not extra_address_problem(address)),
        ports=tuple(_mappings(service, slices))[:PORTS_MAX],
        selector=spec.selector,
        endpoints=() if spec.selector else tuple(sorted(listed)),
        has_plain_pods=any(endpoint.target_ref.uid not in mesh_pods for endpoint in ready),
        publishes_unready=spec.publish_not_ready_addresses,
        affinity_s=spec.session_affinity_config.client_ip.timeout_seconds if has_affinity else 0,
    )


def _mappings(service: Service, slices: Sequence[EndpointSlice]) -> Iterator[PortMapping]:
    """Without a selector, Kubernetes ignores ``targetPort`` and uses the EndpointSlices' port of the same name."""
    listed = {port.name: port.port for item in slices for port in item.ports or ()}
    for port in service.spec.ports:
        target = (port.target_port or port.port) if service.spec.selector else listed.get(port.name, 0)
        if port.protocol == "TCP" and target:
            name = numbered_port(port.port) if port_name_problem(port.name) else port.name
            numbers = {} if service.spec.selector else _numbers_by_address(slices, port.name)
            others = sorted((address, number) for address, number in numbers.items() if number != target)
            yield PortMapping(name, port.port, target, tuple(others))


def _numbers_by_address(slices: Sequence[EndpointSlice], port_name: str) -> dict[str, int]:
    """Return a port's number at each ready address; 0 if none of that address's slices has the port."""
    numbers: dict[str, int] = {}
    for item in slices:
        number = next((port.port for port in item.ports or () if port.name == port_name), 0)
        ready = (endpoint for endpoint in item.endpoints or () if endpoint.conditions.ready is not False)
        for endpoint in ready:
            for address in endpoint.addresses:
                numbers[address] = number or numbers.get(address, 0)
    return numbers
