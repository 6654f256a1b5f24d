"""Presents a Service to the catalog's queries as a service, so that upstreams, gateways and DNS can name it."""

from collections.abc import Iterable, Iterator

from msgspec import UNSET
from msgspec.structs import replace

from raftstate.model.proxy.transparent import MeshService, candidate_addresses
from raftstate.model.rows.catalog import InstanceHealth, ServiceInstance
from raftstate.model.rows.kubernetes import KubernetesPod, KubernetesService
from raftstate.model.rows.port_table import PortTable
from raftstate.model.rows.ports import Ports, ports_from_pairs
from raftstate.state.kubernetes.selection import Selection, targets_of
from raftstate.state.store import Store


def with_mesh_names(selection: Selection, rows: list[MeshService]) -> list[MeshService]:
    """Give a virtual address to each Service, unless it has only plain pods."""
    if not selection.services.rows:
        return rows
    by_key = {row.key: row for row in rows}
    taken = {row.address for row in rows}
    for name in sorted(selection.services.by_mesh_name):
        service = selection.service_named(name)
        if service is None or (service.has_plain_pods and not selection.pods_of(service)):
            continue
        free = (address for address in candidate_addresses(name) if address not in taken)
        row = by_key.get(name) or MeshService(name, next(free))
        taken.add(row.address)
        names = tuple(sorted(port.name for port in _named_ports(service) or ()))
        by_key[name] = replace(row, had_sidecars=True, outside_mesh=False, ports=names)
    return list(by_key.values())


def identities_behind(store: Store, name: str) -> set[str] | None:
    """Return the identities of the pods behind a mesh name; None if no Service has that name."""
    selection = Selection(store)
    service = selection.service_named(name)
    return None if service is None else {pod.service for pod in selection.pods_of(service)}


def port_table(service: KubernetesService) -> PortTable:
    """Return the ports at which a Service is called."""
    ports = _named_ports(service)
    return PortTable((ports,) if ports else (), has_instances=True)


def apps_of(selection: Selection, service: KubernetesService) -> Iterator[InstanceHealth]:
    """Yield a Service's injected pods as its instances, at the target of its first port."""
    for pod in selection.pods_of(service):
        selection.watch.add(("health", pod.service))
        if (app := selection.app_of(pod)) is not None:
            port = pod.target_of(service.ports[0]) if service.ports else 0
            app = replace(_with_labels(app, pod), service=service.mesh_name, port=port, ports=UNSET)
            yield selection.health_of(app, ignores_readiness=service.ignores_readiness)


def sidecars_of(selection: Selection, service: KubernetesService) -> Iterator[InstanceHealth]:
    """Yield the sidecars of a Service's pods, with the Service's ports. Each keeps its own identity."""
    for pod in selection.pods_of(service):
        sidecar = selection.sidecar_of(pod)
        targets = targets_of(service, pod)
        if sidecar is None or sidecar.proxy is None or not targets:
            continue
        names = {mapping.name: selection.port_name(pod, number) for mapping, number in targets.items()}
        if service.ports[0] in targets:
            names[""] = names[service.ports[0].name]
        config = _protocol_config(selection.protocol_of(pod, name) for name in names.values())
        proxy = replace(sidecar.proxy, local_service_ports=_named_ports(service), config=config)
        sidecar = replace(_with_labels(sidecar, pod), proxy=proxy)
        health = selection.health_of(sidecar, ignores_readiness=service.ignores_readiness)
        yield replace(health, target_ports=names)


def _with_labels(row: ServiceInstance, pod: KubernetesPod) -> ServiceInstance:
    """Add a pod's labels to its metadata, so that subsets can select them. Registered keys take precedence."""
    return replace(row, meta=pod.labels | row.meta)


def _protocol_config(protocols: Iterable[str]) -> dict[str, str]:
    """Return a proxy's ``Config`` for ports with these protocols. TCP can carry them all."""
    first, *others = set(protocols)
    if others:
        return {"protocol": "tcp"}
    return {"protocol": first} if first else {}


def _named_ports(service: KubernetesService) -> Ports:
    """The first port is the default. A single one needs no name, and is reached at any number."""
    return ports_from_pairs((item.name, item.port) for item in service.ports) if service.ports[1:] else UNSET
