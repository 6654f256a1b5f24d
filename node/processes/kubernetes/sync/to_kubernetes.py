"""Plans the Service and the EndpointSlices that represent one of the catalog's services in Kubernetes. Pure."""

import hashlib
import re
from collections.abc import Iterator, Sequence
from ipaddress import ip_address
from typing import Any, NamedTuple

from msgspec.structs import replace

from node.processes.kubernetes.annotations import MANAGED_BY, SYNC, Invalid
from node.processes.kubernetes.objects import (
    SERVICE_LABEL,
    Conditions,
    Endpoint,
    EndpointSlice,
    Object,
    Port,
    Service,
)
from node.processes.kubernetes.sync.instances import HealthRow, Instance
from raftstate.model.values.address import is_ip
from raftstate.model.wire import Wire

ENDPOINTS_MAX = 1000
"""Kubernetes' limit for one EndpointSlice."""
_SERVICE_NAME = re.compile(r"[a-z]([a-z0-9-]{0,61}[a-z0-9])?")
_SERVICES = "/api/v1/namespaces/{}/services"
_SLICES = "/apis/discovery.k8s.io/v1/namespaces/{}/endpointslices"


class _Node(Wire, frozen=True):
    node: str
    address: str


class Health(HealthRow, frozen=True):
    """An instance to sync, with its node."""

    node: _Node
    service: Instance


class Write(NamedTuple):
    """One request to the API server."""

    method: str
    path: str
    name: str
    body: dict[str, Any]

    @property
    def is_service(self) -> bool:
        return self.path.startswith("/api/")


def is_managed(item: Object) -> bool:
    """Whether catalog sync has created an object."""
    return item.metadata.labels.get(MANAGED_BY) == SYNC


def plan_service(
    namespace: str, name: str, rows: Sequence[Health], service: Service | None, slices: Sequence[EndpointSlice]
) -> list[Write]:
    """Return the writes that give a name exactly these instances; without any, its objects are deleted.

    Raises Invalid if it cannot have a Service.
    """
    groups: dict[tuple[str, tuple[Port, ...]], dict[str, bool]] = {}
    for row in rows:
        if (address := _routable(row.service.address or row.node.address)) and row.service.port:
            group = groups.setdefault(("IPv6" if ":" in address else "IPv4", _ports(row.service)), {})
            group[address] = group.get(address) or row.is_healthy
    if rows and not groups:
        raise Invalid("none of its instances has a port and an IP address that pods can reach")
    if groups and not _SERVICE_NAME.fullmatch(name):
        raise Invalid("that is not a valid name for a Service")
    if service is not None and not is_managed(service):
        if groups:
            raise Invalid(f"the namespace {namespace} already has a Service with that name")
        service = None
    writes = list(_service_writes(_SERVICES.format(namespace), name, [ports for _, ports in groups], service))
    path = _SLICES.format(namespace)
    existing = {item.metadata.name: item for item in slices if is_managed(item)}
    labels = {MANAGED_BY: SYNC, SERVICE_LABEL: name, "endpointslice.kubernetes.io/managed-by": SYNC}
    for (family, ports), addresses in groups.items():
        endpoints = tuple(
            Endpoint((address,), Conditions(is_ready)) for address, is_ready in sorted(addresses.items())
        )
        for start in range(0, len(endpoints), ENDPOINTS_MAX):
            own_name = f"{name}-{hashlib.sha256(repr((family, ports, start)).encode()).hexdigest()[:10]}"
            old = existing.pop(own_name, None)
            part = endpoints[start : start + ENDPOINTS_MAX]
            if old is None or (old.ports, old.endpoints) != (ports, part):
                writes.append(
                    _put(path, own_name, labels, old, {"addressType": family, "ports": ports, "endpoints": part})
                )
    return writes + [_delete(path, item) for item in existing.values()]


def _service_writes(path: str, name: str, groups: Sequence[Sequence[Port]], old: Service | None) -> Iterator[Write]:
    """If instances have different numbers for a port, the Service has the lowest."""
    by_name: dict[str, Port] = {}
    for port in sorted((port for ports in groups for port in ports), key=lambda port: (port.port, port.name)):
        if all(other.port != port.port for other in by_name.values()):
            by_name.setdefault(port.name, port)
    ports = tuple(by_name.values())
    if old is not None and not ports:
        yield _delete(path, old)
    elif ports and (old is None or _written_ports(old) != ports):
        yield _put(path, name, {MANAGED_BY: SYNC}, old, {"spec": {"ports": ports}})


def _written_ports(service: Service) -> tuple[Port, ...]:
    """Return a Service's ports without ``targetPort``, which Kubernetes fills in."""
    return tuple(replace(port, target_port=0) for port in service.spec.ports)


def _ports(instance: Instance) -> tuple[Port, ...]:
    named = tuple(Port(item.name.replace("_", "-").strip("-"), item.port) for item in instance.ports or ())
    return named or (Port("default", instance.port),)


def _routable(text: str) -> str:
    """Return an address if an EndpointSlice may have it."""
    if not is_ip(text):
        return ""
    address = ip_address(text)
    return "" if address.is_loopback or address.is_link_local or address.is_multicast else str(address)


def _put(path: str, name: str, labels: dict[str, str], old: Object | None, fields: dict[str, Any]) -> Write:
    """Neither request can change an object that somebody else has put in the place of the known one."""
    if old is None:
        return Write("POST", path, name, {"metadata": {"name": name, "labels": labels}, **fields})
    metadata = {"resourceVersion": old.metadata.resource_version}
    return Write("PATCH", f"{path}/{name}", name, {"metadata": metadata, **fields})


def _delete(path: str, item: Object) -> Write:
    name = item.metadata.name
    return Write(
        "DELETE", f"{path}/{name}", name, {"preconditions": {"resourceVersion": item.metadata.resource_version}}
    )
