"""Converts a Kubernetes Service to the instances that represent it in the catalog. Pure."""

import hashlib
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec import UNSET

from node.backend.selection.server_names import SERVER_SERVICE
from node.config.definitions.services_and_checks import ServiceDefinition
from node.config.input.scalars import go_bool
from node.processes.kubernetes.annotations import MANAGED_BY, SYNC, Annotations, Invalid
from node.processes.kubernetes.objects import Endpoint, EndpointSlice, Port, Service
from raftstate.model.rows.catalog import CRITICAL, SIDECAR_SUFFIX, Weights
from raftstate.model.rows.ports import Ports, ServicePort, default_port_name
from raftstate.model.values.pod_identity import is_pod_identity
from raftstate.model.values.pods import CLUSTER_META, NAMESPACE_META, POD_META, SERVICE_META, SYNC_PREFIX
from raftstate.model.wire import Wire

TAG = "k8s"


@dataclass(frozen=True)
class Selection:
    """Which Services are synced to the catalog, and under which names."""

    cluster: str
    namespaces: frozenset[str]
    by_default: bool = True
    """Whether a Service without the annotation ``service-sync`` is synced."""
    pod_addresses: bool = True
    """Whether hosts can reach pods, so that a Service of type ClusterIP is useful to them."""
    namespace_suffix: bool = False


class Instance(Wire, frozen=True):
    """An instance, as a transaction writes it and as the catalog returns it."""

    id: str
    service: str
    address: str = ""
    port: int = 0
    ports: Ports = UNSET
    tags: tuple[str, ...] | None = None
    meta: dict[str, str] | None = None
    weights: Weights = Weights()
    kind: str = ""


class _Check(Wire, frozen=True):
    status: str


class HealthRow(Wire, frozen=True):
    """The checks in a row of ``/v1/health/service``."""

    checks: tuple[_Check, ...]

    @property
    def is_healthy(self) -> bool:
        """Whether no check is critical."""
        return all(check.status != CRITICAL for check in self.checks)


class Synced(NamedTuple):
    """An instance and its readiness; None if the catalog lacks its check."""

    instance: Instance
    is_ready: bool | None


class Claim(NamedTuple):
    """What a Service wants in the catalog."""

    name: str
    created: str
    rows: dict[str, Synced]
    mistakes: Sequence[str] = ()
    """Why some of its annotations are not applied."""


class _Target(NamedTuple):
    address: str
    ports: dict[str, int]
    """By the name of the Service's port."""
    is_ready: bool
    pod: str = ""


def claim_of(
    service: Service,
    slices: Sequence[EndpointSlice],
    mesh_pods: Container[str],
    nodes: Mapping[str, str],
    selection: Selection,
    published: Callable[[], Instance | None],
) -> Claim | None:
    """Return a Service's claim; None if it is not synced. Raises Invalid.

    ``mesh_pods`` has the UIDs of injected pods, which register themselves. ``nodes`` has each node's address.
    ``published`` finds one of the Service's instances in the catalog, whose settings replace invalid ones.
    """
    metadata = service.metadata
    annotations = Annotations(service.metadata.annotations)
    mistakes = list[str]()

    def setting[T](read: Callable[[], T], kept: Callable[[Instance], T], default: T | None = None) -> T:
        try:
            return read()
        except Invalid as error:
            mistakes.append(str(error))
            if (instance := published()) is not None:
                return kept(instance)
            if default is None:
                raise
            return default

    if metadata.labels.get(MANAGED_BY) == SYNC:
        return None
    if not setting(lambda: annotations.get("service-sync", go_bool, selection.by_default), lambda _: True):
        return None
    name = setting(lambda: _name(service, annotations, selection), lambda old: old.service)
    default = setting(
        lambda: annotations.get("service-port", lambda text: _default_port(text, service.spec.ports), None),
        lambda old: default_port_name(old.ports) or old.port,
    )
    origin = {
        "external-source": "kubernetes",
        CLUSTER_META: selection.cluster,
        NAMESPACE_META: metadata.namespace,
        SERVICE_META: metadata.name,
    }
    meta = setting(
        lambda: _valid_meta(name, annotations.meta() | origin),
        lambda old: {key: text for key, text in (old.meta or {}).items() if key != POD_META},
        origin,
    )
    weights = setting(lambda: Weights(annotations.weight()), lambda old: old.weights, Weights())
    tags = (TAG, *annotations.items("service-tags", str))
    endpoints = [
        (endpoint, item.ports or ())
        for item in sorted(slices, key=lambda item: item.key)
        for endpoint in item.endpoints or ()
        if endpoint.addresses and endpoint.target_ref.uid not in mesh_pods
    ]
    rows: dict[str, Synced] = {}
    for target in _targets(service, endpoints, nodes, selection):
        id = f"{name}-{hashlib.sha256(repr((service.key, target.address)).encode()).hexdigest()[:12]}"
        if id not in rows or not rows[id].is_ready:  # one ready pod suffices for a shared address
            port, ports = _ports(target.ports, service.spec.ports, default)
            own_meta = meta | ({POD_META: target.pod} if target.pod else {})
            rows[id] = Synced(
                Instance(id, name, target.address, port, ports, tags, own_meta, weights), target.is_ready
            )
    return Claim(name, metadata.creation_timestamp or "", rows, mistakes)


def _name(service: Service, annotations: Annotations, selection: Selection) -> str:
    suffix = f"-{service.metadata.namespace}" if selection.namespace_suffix else ""
    name = annotations.get("service-name", str, service.metadata.name) + suffix
    has_reserved_prefix = name.startswith(SYNC_PREFIX) or is_pod_identity(name)
    if name.lower() == SERVER_SERVICE or has_reserved_prefix or name.endswith(SIDECAR_SUFFIX):
        raise Invalid(f"the name {name} is reserved")
    return name


def _valid_meta(name: str, meta: dict[str, str]) -> dict[str, str]:
    if problem := ServiceDefinition(name, meta=meta | {POD_META: ""}).problem():
        raise Invalid(problem)
    return meta


def _default_port(text: str, declared: Sequence[Port]) -> str | int:
    """Return the name of one of the Service's ports, or the number to register."""
    if any(port.name == text for port in declared):
        return text
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 65536):
        raise ValueError("a port number, or the name of one of the Service's ports")
    return int(text)


def _ports(numbers: Mapping[str, int], declared: Sequence[Port], default: str | int | None) -> tuple[int, Ports]:
    """Return an instance's default port, and its named ports if it has several."""
    names = [port.name for port in declared if numbers.get(port.name)]
    if isinstance(default, int) or not names:
        return default if isinstance(default, int) else 0, UNSET
    port = numbers[default if default in names else names[0]]
    by_number = {numbers[name]: name for name in reversed(names)}  # TCP and UDP may share a number
    ports = tuple(ServicePort(_port_name(name), number, number == port) for number, name in sorted(by_number.items()))
    return port, ports if ports[1:] else UNSET


def _port_name(name: str) -> str:
    """A named port cannot be a number. Kubernetes' names have no underscores, so the result is unique."""
    return f"port_{name}"[:63] if name.isdigit() else name


def _targets(
    service: Service,
    endpoints: Sequence[tuple[Endpoint, Sequence[Port]]],
    nodes: Mapping[str, str],
    selection: Selection,
) -> Iterator[_Target]:
    """Yield the addresses at which hosts reach a Service, by Consul's rules."""
    spec = service.spec
    balancers = service.status.load_balancer.ingress
    for endpoint, ports in endpoints:
        is_ready = endpoint.conditions.ready is not False
        if spec.external_ips or spec.type == "LoadBalancer":
            for address in filter(None, spec.external_ips or (item.ip or item.hostname for item in balancers)):
                yield _Target(address, {port.name: port.port for port in spec.ports}, is_ready)
        elif spec.type == "NodePort":
            if address := nodes.get(endpoint.node_name, ""):
                yield _Target(address, {port.name: port.node_port for port in spec.ports}, is_ready)
        elif selection.pod_addresses:
            pod = endpoint.target_ref.name if endpoint.target_ref.kind == "Pod" else ""
            yield _Target(endpoint.addresses[0], {port.name: port.port for port in ports}, is_ready, pod)
