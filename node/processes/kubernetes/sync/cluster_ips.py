"""Plans the routes by which a ClusterIP leads through the mesh, only to its Service's pods and ports. Pure.

They serve the namespaces that 0.5.0 has set up, until those are migrated; see `raftstate.state.kubernetes`.
A port without a route leaves the mesh, and kube-proxy handles it as it does without sidecars.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from node.processes.kubernetes.annotations import PREFIX
from node.processes.kubernetes.objects import EndpointSlice, Service
from node.processes.kubernetes.pod_settings import PodSettings, instance_id_of
from raftstate.model.proxy.transparent import ClusterIpRoute, extra_address_problem
from raftstate.model.wire import Wire


class Routing(NamedTuple):
    """The routes of one Service."""

    service: str
    """The mesh service of its pods."""
    routes: tuple[ClusterIpRoute, ...]
    problem: str = ""
    """Which calls are refused or miss a pod, and the fix."""


class AddressRow(Wire, frozen=True):
    """A mesh service's addresses in the catalog."""

    service: str
    manual: frozenset[str] = msgspec.field(default=frozenset(), name="ManualVIPs")
    routes: frozenset[ClusterIpRoute] = frozenset()
    has_sidecars: bool = False


class _Target(NamedTuple):
    """An injected pod behind one port of a Service."""

    pod: str
    id: str
    settings: PodSettings
    port: int
    is_ready: bool

    @property
    def port_name(self) -> str | None:
        """The sidecar's name for the port: empty for the default one, and None if it does not serve the port."""
        names = (item.name for item in self.settings.ports if item.port == self.port)
        return "" if self.port == self.settings.port else next(names, None)


def routing_of(
    service: Service, slices: Sequence[EndpointSlice], mesh_pods: Mapping[str, PodSettings], cluster: str
) -> Routing | None:
    """Return a Service's routes; None if it needs none. ``mesh_pods`` has its injected pods by UID."""
    targets = {
        port.port: found
        for port in service.spec.ports
        if port.protocol == "TCP" and (found := _targets(port.name, slices, mesh_pods))
    }
    addresses = [address for address in service.spec.cluster_ips if not extra_address_problem(address)]
    if not (targets and addresses):
        return None
    everything = [target for found in targets.values() for target in found]
    owners = sorted({target.settings.service for target in everything})
    routes = []
    for port, found in targets.items():
        name = _port_name(found)
        ids: tuple[str, ...] = ()
        if len(owners) <= 1:
            ids = tuple(target.id for target in found if target.port_name == name)
        routes += [ClusterIpRoute(cluster, address, port, name, ids) for address in addresses]
    subject = f"calls to Service {'/'.join(service.key)}"
    if owners[1:]:
        problem = (
            f"{subject} are refused, because it selects several mesh services ({', '.join(owners)}): give its pods "
            "one service account, or narrow its selector to one"
        )
    else:
        problems = (_port_problem(f"{subject} at port {port}", found, everything) for port, found in targets.items())
        problem = next(filter(None, problems), "")
    return Routing(owners[0], tuple(routes), problem)


def _targets(port_name: str, slices: Sequence[EndpointSlice], mesh_pods: Mapping[str, PodSettings]) -> list[_Target]:
    """Return the injected pods behind a Service's port, ready or not. Callers learn that sooner from their checks.

    It returns none while only pods without a sidecar are ready, as in a rollout that adds or removes the sidecar.
    """
    targets = {}
    is_plain_pod_ready = False
    for item in slices:
        numbers = (port.port for port in item.ports or () if port.name == port_name)
        if number := next(numbers, 0):
            for endpoint in item.endpoints or ():
                pod = endpoint.target_ref
                is_ready = endpoint.conditions.ready is not False
                if (settings := mesh_pods.get(pod.uid)) is not None:
                    id = instance_id_of(pod.name, pod.uid)
                    targets[id] = _Target(pod.name, id, settings, number, is_ready)
                else:
                    is_plain_pod_ready |= is_ready
    found = [targets[id] for id in sorted(targets)]
    if is_plain_pod_ready and not any(target.is_ready for target in found):
        return []
    return [] if all(map(_bypasses_sidecar, found)) else found


def _bypasses_sidecar(target: _Target) -> bool:
    return any(first <= target.port <= last for first, last in target.settings.exclude_inbound_ports)


def _port_name(targets: Iterable[_Target]) -> str:
    """Return the name that most ready pods have for the port. Pods differ while their annotation is changed."""
    names = [(name, target.is_ready) for target in targets if (name := target.port_name) is not None]
    ready = Counter(name for name, is_ready in names if is_ready)
    return min((name for name, _ in names), key=lambda name: (-ready[name], name), default="")


def _port_problem(subject: str, targets: Sequence[_Target], everything: Sequence[_Target]) -> str:
    """Describe the first pod that a port's calls miss. The annotation covers all of the Service's ports."""
    name = _port_name(targets)
    missed = [target for target in targets if target.port_name != name]
    if not missed:
        return ""
    first = missed[0]
    settings = missed[0].settings
    effect = "are refused" if len(missed) == len(targets) else "miss some pods"
    if first.port_name is not None:
        return f"{subject} {effect}: give {first.pod} the same {PREFIX}connect-service-port as the others"
    served = [f"{item.port}:{item.virtual_port}" if item.virtual_port else str(item.port) for item in settings.ports]
    if not served and settings.port:
        served = [str(settings.port)]
    missing = {str(item.port): None for item in everything if item.id == first.id and item.port_name is None}
    return (
        f"{subject} {effect}, because the sidecar of {first.pod} does not serve the targetPort {first.port}: "
        f'annotate the pod template with {PREFIX}connect-service-port: "{",".join([*served, *missing])}"'
    )


def plan_routes(
    wanted: Iterable[Routing], actual: Sequence[AddressRow], cluster: str
) -> tuple[dict[str, frozenset[ClusterIpRoute]], list[str]]:
    """Return this cluster's new routes for each service whose routes change, and the problems.

    An address that an operator or another cluster has assigned stays theirs.
    """
    taken = {address: row.service for row in actual for address in row.manual}
    taken |= {item.address: row.service for row in actual for item in row.routes if item.cluster != cluster}
    own: dict[str, set[ClusterIpRoute]] = {}
    problems = set()
    for service, routes, problem in wanted:
        own.setdefault(service.lower(), set()).update(item for item in routes if item.address not in taken)
        problems.add(problem)
        problems |= {
            f"the ClusterIP {item.address} of {service} is already an address of {taken[item.address]}: remove that "
            "manual virtual address, or give the clusters distinct Service CIDRs"
            for item in routes
            if item.address in taken
        }
    changes = {}
    for row in actual:  # a service appears with its first sidecar
        new = frozenset(own.get(row.service.lower(), ()))
        if new != {item for item in row.routes if item.cluster == cluster}:
            changes[row.service] = new
    return changes, sorted(problems - {""})
