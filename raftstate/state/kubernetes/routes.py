"""The routes from ClusterIPs and pods' addresses to sidecars.

An address and port without a route leaves the mesh, and behaves as it does without sidecars.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from raftstate.entries.compiler import DEFAULTS, RESOLVER, ROUTER, SPLITTER
from raftstate.model.proxy.transparent import ClusterIpRoute, MeshService, PodAddress
from raftstate.model.rows.kubernetes import KubernetesPod, KubernetesService, RoutedPod, TargetPort
from raftstate.model.rows.ports import OTHER_PORTS, ServicePort
from raftstate.model.values.pod_identity import is_pod_identity
from raftstate.state.kubernetes.selection import Selection, targets_of
from raftstate.state.kubernetes.tables import ANY_CHANGE, BY_NODE
from raftstate.state.result import ReadResult
from raftstate.state.store import Store
from raftstate.state.stored_names import find_entry

_CHAIN_KINDS = (DEFAULTS, ROUTER, SPLITTER, RESOLVER)


def with_routes(selection: Selection, rows: list[MeshService]) -> list[MeshService]:
    """Add each route to the row of one identity behind it."""
    selection.watch.add(ANY_CHANGE)
    addresses = sorted(selection.services.by_address.keys() | selection.pods.by_address.keys())
    owners = {address: owner for address in addresses if (owner := selection.owner_of(address)) is not None}
    if not owners:
        return rows
    routes = {row.name: list(row.routes) for row in rows}
    pods: dict[str, list[PodAddress]] = {}
    for address, owner in owners.items():
        if isinstance(owner, KubernetesPod):
            pods.setdefault(owner.service, []).append(PodAddress(address, owner.excluded_ports))
        is_pod = isinstance(owner, KubernetesPod)
        for port, identities in _identities_by_port(selection, owner).items():
            if identity := min(identities & routes.keys(), default=""):
                route = ClusterIpRoute(owner.cluster, address, port, namespace=owner.namespace, is_pod=is_pod)
                if isinstance(owner, KubernetesService):
                    route = _with_mesh_name(selection, owner, route)
                routes[identity].append(route)
    return [replace(row, routes=tuple(routes[row.name]), pods=tuple(pods.get(row.name, ()))) for row in rows]


def _with_mesh_name(selection: Selection, service: KubernetesService, route: ClusterIpRoute) -> ClusterIpRoute:
    """Only a Service with an entry gets a discovery chain, as each costs its callers' agents further views."""
    name = service.mesh_name
    if selection.service_named(name) is not service:
        return route
    entries = [find_entry(selection.store, kind, name, selection.watch.add) for kind in _CHAIN_KINDS]
    if not any(entries):
        return replace(route, mesh_name=name)
    port = next((item.name for item in service.ports[1:] if item.port == route.port), "")
    return replace(route, mesh_name=name, chain_port=port)


def _identities_by_port(selection: Selection, owner: KubernetesService | KubernetesPod) -> dict[int, set[str]]:
    """Return none while only plain pods are ready, as in a rollout that adds or removes the sidecar.

    A Service without any pod keeps its routes, under its mesh name. Otherwise kube-proxy, which may learn of its next
    pod first, would deliver calls in plaintext.
    """
    if isinstance(owner, KubernetesService):
        pods = selection.pods_of(owner)
        if owner.has_plain_pods and not any(selection.is_ready(owner, pod) for pod in pods):
            return {}
        if not pods:
            return {mapping.port: {owner.mesh_name} for mapping in owner.ports}
    identities: dict[int, set[str]] = {}
    for pod, numbers in _pods_behind(selection, owner):
        for dialed in numbers:
            identities.setdefault(dialed, set()).add(pod.service)
    return identities


def _pods_behind(
    selection: Selection, owner: KubernetesService | KubernetesPod
) -> Iterator[tuple[KubernetesPod, Mapping[int, int]]]:
    """Yield the pods at an owner's address, each with its port for every number that may be dialed."""
    if isinstance(owner, KubernetesPod):
        yield owner, {number: number for number in selection.served_ports(owner)}
        return
    for pod in selection.pods_of(owner):
        yield pod, {mapping.port: number for mapping, number in targets_of(owner, pod).items()}


def endpoints(store: Store, address: str) -> ReadResult:
    """The pods behind a ClusterIP, or the pod that has an address."""
    selection = Selection(store)
    owner = selection.owner_of(address)
    if owner is None:
        return selection.result([])
    ignores_readiness = isinstance(owner, KubernetesPod) or owner.ignores_readiness
    affinity_s = owner.affinity_s if isinstance(owner, KubernetesService) else 0
    rows = []
    for pod, numbers in _pods_behind(selection, owner):
        if (sidecar := selection.sidecar_of(pod)) is not None:
            names = {dialed: selection.port_name(pod, number) for dialed, number in numbers.items()}
            ports = tuple(
                TargetPort(dialed, name, selection.protocol_of(pod, name)) for dialed, name in names.items()
            )
            health = selection.health_of(sidecar, ignores_readiness=ignores_readiness)
            rows.append(RoutedPod(health, ports, affinity_s, is_own_address=pod is owner))
    return selection.result(rows)


def further_ports(store: Store, node: str, id: str) -> ReadResult:
    """The ports that a pod's sidecar serves besides those in its registration."""
    selection = Selection(store)
    selection.watch.add((BY_NODE, node))
    pod = selection.pods.rows.get((node, id))
    if pod is None or not selection.is_routed(pod.scope) or selection.app_of(pod) is None:
        return selection.result([])
    numbers = selection.further_ports(pod)
    ports = [ServicePort(selection.port_name(pod, number), number) for number in numbers]
    if is_pod_identity(pod.service):  # a pinned account's sidecar dials loopback, where ports may be private
        ports.append(ServicePort(OTHER_PORTS))
    return selection.result(ports)
