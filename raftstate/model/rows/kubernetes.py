"""Kubernetes Services and pods as the servers store them, and the routes that follow from them."""

from collections.abc import Iterable, Mapping
from typing import ClassVar

from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.values.pod_identity import mesh_name, parse_account
from raftstate.model.wire import Row, Wire

Scope = tuple[str, str]
"""A cluster and one of its namespaces."""


class PortMapping(Wire, frozen=True, omit_defaults=True):
    """A TCP port of a Service."""

    name: str
    port: int
    target: int | str
    """The ``targetPort``: a number, or the name of a container's port."""
    endpoint_targets: tuple[tuple[str, int], ...] = ()
    """Without a selector: the addresses whose EndpointSlice has another number, or 0 if it lacks this port."""

    field_levels: ClassVar[Mapping[str, int]] = {"endpoint_targets": 5}


class KubernetesService(Row, frozen=True, omit_defaults=True):
    """A Service. Catalog sync writes it, and a rollout of injected pods does not change it."""

    cluster: str
    namespace: str
    name: str
    addresses: tuple[str, ...] = ()
    """Its ClusterIPs; empty if it is headless."""
    ports: tuple[PortMapping, ...] = ()
    selector: dict[str, str] = {}
    endpoints: tuple[str, ...] = ()
    """Without a selector: the ready addresses in its EndpointSlices."""
    has_plain_pods: bool = False
    """Whether an endpoint without a sidecar is ready."""
    publishes_unready: bool = False
    affinity_s: int = 0
    """The timeout of its ``sessionAffinity``; 0 if it has none."""

    @property
    def scope(self) -> Scope:
        """Its cluster and namespace."""
        return self.cluster, self.namespace

    @property
    def mesh_name(self) -> str:
        """The name by which hosts call it."""
        return mesh_name(self.namespace, self.name)

    @property
    def ignores_readiness(self) -> bool:
        """Whether its pods get calls whatever their readiness. Without a selector, its EndpointSlices decide."""
        return self.publishes_unready or not self.selector


class KubernetesPod(Row, frozen=True, omit_defaults=True):
    """What Kubernetes says about a registered pod. Its node's agent writes it, so the pod cannot choose it."""

    node: str
    id: str
    service: str
    """With ``node`` and ``id``: its instance in the catalog. This is its identity."""
    cluster: str
    namespace: str
    account: str
    addresses: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    ports: tuple[tuple[str, int], ...] = ()
    """The name, which may be empty, and the number of each TCP port that its containers declare."""
    excluded_ports: tuple[tuple[int, int], ...] = ()
    """The ranges of ports whose connections bypass the sidecar."""

    @property
    def scope(self) -> Scope:
        """Its cluster and namespace."""
        return self.cluster, self.namespace

    def target_of(self, mapping: PortMapping) -> int:
        """Return the number that a Service's port routes to; 0 if the pod has no port of that name."""
        if isinstance(mapping.target, int):
            own = (number for address, number in mapping.endpoint_targets if address in self.addresses)
            return next(own, mapping.target)
        return next((number for name, number in self.ports if name == mapping.target), 0)

    def is_excluded(self, number: int) -> bool:
        """Whether a port's connections bypass the sidecar."""
        return any(first <= number <= last for first, last in self.excluded_ports)


class KubernetesCluster(Wire, frozen=True):
    """A cluster that is set up."""

    name: str
    namespaces: dict[str, dict[str, str]]
    """Those that are routed by Service, each with its `Pins`."""


def resolve_account(clusters: Iterable[KubernetesCluster], reference: str) -> str:
    """Translate ``NAMESPACE/ACCOUNT[:INSTANCE]`` to the account's identity. Raises ValueError if it has several.

    Any other reference is unchanged, and so is one whose namespace is not routed by Service.
    """
    name, colon, instance = reference.strip().partition(":")
    if (account := parse_account(name)) is None:
        return reference
    pins = (item.namespaces[account.namespace] for item in clusters if account.namespace in item.namespaces)
    identities = sorted(set(map(account.identity_under, pins)))
    if identities[1:]:
        raise ValueError(f"{account} has different identities in several clusters: write {' or '.join(identities)}")
    return identities[0] + colon + instance if identities else reference


class TargetPort(Wire, frozen=True):
    """Where a dialed number is routed at one pod."""

    dialed: int
    name: str
    """The sidecar's name for the port; empty for its default port."""
    protocol: str


class RoutedPod(Wire, frozen=True):
    """A pod behind a ClusterIP, or at its own address."""

    sidecar: InstanceHealth
    ports: tuple[TargetPort, ...]
    affinity_s: int = 0
    is_own_address: bool = False
    """If so, any other number is dialed by its `numbered_port`."""


class ServiceSummary(Wire, frozen=True):
    """A Service with what it currently routes to."""

    name: str
    """Its mesh name."""
    service: KubernetesService
    identities: tuple[str, ...]
    """Those of the injected pods that it selects."""
    clash: str = ""
    """Why its mesh name or its ClusterIP routes elsewhere."""


class PodSummary(Wire, frozen=True):
    """A registered pod, for ``lictor kubernetes setup``."""

    service: str
    namespace: str
    account: str
    further_ports: tuple[int, ...]
    """The ports that its sidecar serves only if its namespace is routed by Service."""
