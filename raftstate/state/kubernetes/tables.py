"""The tables of Services and pods, and the commands that write them."""

from collections import Counter
from collections.abc import Iterable
from ipaddress import ip_address
from typing import override

from raftstate.model.proxy.transparent import extra_address_problem
from raftstate.model.rows.kubernetes import KubernetesPod, KubernetesService, Scope
from raftstate.model.rows.ports import PORTS_MAX, port_name_problem
from raftstate.model.values.pod_identity import parse_account
from raftstate.model.values.pods import SYNC_PREFIX
from raftstate.state.changes import WatchKey
from raftstate.state.commands import SetKubernetesPods, SetKubernetesServices
from raftstate.state.names import require_name, require_service_name
from raftstate.state.recent import InstanceKey
from raftstate.state.refusal import INVALID, UNKNOWN_NODE, Refused
from raftstate.state.step import Step
from raftstate.state.table import Group, Table, UndoLog, in_order

ANY_CHANGE = ("kubernetes",)
"""The watch key that every change of either table triggers."""
BY_ADDRESS = "kubernetes-address"
BY_MESH_NAME = "kubernetes-name"
BY_NODE = "kubernetes-node"
"""The first parts of more specific watch keys."""
ADDRESSES_MAX = 2
ServiceKey = tuple[str, str, str]


class KubernetesServices(Table[ServiceKey, KubernetesService]):
    """Services by cluster, namespace and name."""

    name = "kubernetes-services"
    row_type = KubernetesService
    keyed_by = "cluster namespace name"
    since_level = 4

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_node: dict[str, dict[ServiceKey, KubernetesService]] = {}
        """By the node of their cluster's catalog sync."""
        self.by_selector: dict[tuple[object, ...], dict[ServiceKey, KubernetesService]] = {}
        """By their scope, their selector's sorted keys, and the values of those."""
        self.selector_keys: dict[Scope, Counter[tuple[str, ...]]] = {}
        """How many Services of a scope have each set of keys."""
        self.by_mesh_name: dict[str, dict[ServiceKey, KubernetesService]] = {}
        self.by_address: dict[str, dict[ServiceKey, KubernetesService]] = {}

    @override
    def groups(self, row: KubernetesService) -> Iterable[Group[ServiceKey, KubernetesService]]:
        yield self.by_node, SYNC_PREFIX + row.cluster
        keys = tuple(sorted(row.selector))
        yield self.by_selector, (row.scope, keys, tuple(map(row.selector.get, keys)))
        yield self.by_mesh_name, row.mesh_name
        yield from ((self.by_address, address) for address in row.addresses)

    @override
    def reindex(self, key: ServiceKey, old: KubernetesService | None, new: KubernetesService | None) -> None:
        super().reindex(key, old, new)
        for row, change in ((old, -1), (new, 1)):
            if row is not None:
                counts = self.selector_keys.pop(row.scope, Counter())
                counts += Counter({tuple(sorted(row.selector)): change})  # this drops the counts of zero
                if counts:
                    self.selector_keys[row.scope] = counts


class KubernetesPods(Table[InstanceKey, KubernetesPod]):
    """Pods by the keys of their instances."""

    name = "kubernetes-pods"
    row_type = KubernetesPod
    keyed_by = "node id"
    since_level = 4

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_node: dict[str, dict[InstanceKey, KubernetesPod]] = {}
        self.by_address: dict[str, dict[InstanceKey, KubernetesPod]] = {}
        self.by_label: dict[tuple[Scope, tuple[str, str]], dict[InstanceKey, KubernetesPod]] = {}

    @override
    def groups(self, row: KubernetesPod) -> Iterable[Group[InstanceKey, KubernetesPod]]:
        yield self.by_node, row.node
        yield from ((self.by_address, address) for address in row.addresses)
        yield from ((self.by_label, (row.scope, label)) for label in row.labels.items())


def scope_key(scope: Scope) -> WatchKey:
    """Return the watch key of a namespace's Services and pods."""
    return "kubernetes-namespace", *scope


def set_services(step: Step, command: SetKubernetesServices) -> bool:
    """Write and delete some of a cluster's Services."""
    table = step.store.of(KubernetesServices)
    for namespace, name in command.removed:
        _touch(step, table.remove((command.cluster, namespace, name)))
    for service in command.services:
        if service.cluster != command.cluster:
            raise Refused(INVALID, "each Service needs the same Cluster as the request")
        _require_node(step, SYNC_PREFIX + command.cluster)
        if problem := _service_problem(service):
            raise Refused(INVALID, f"Service {service.name[:80]!r}: {problem}")
        old = table.rows.get(table.key_of(service))
        if step.put(table, service):
            _touch(step, old, service)
    return True


def set_pods(step: Step, command: SetKubernetesPods) -> bool:
    """Write and delete some of a node's pods."""
    _require_node(step, command.node)
    table = step.store.of(KubernetesPods)
    for id in command.removed:
        _touch(step, table.remove((command.node, id)))
    for pod in command.pods:
        if pod.node != command.node or not pod.node.startswith(f"{pod.cluster}-"):
            raise Refused(INVALID, "only the agent CLUSTER-NODE can publish the pods of a Kubernetes node")
        require_name(pod.id, "a pod's instance ID")
        require_service_name(pod.service)
        if problem := _addresses_problem(pod.addresses):
            raise Refused(INVALID, f"pod {pod.id}: {problem}")
        old = table.rows.get(table.key_of(pod))
        if step.put(table, pod):
            _touch(step, old, pod)
    return True


def forget_node(step: Step, node: str) -> None:
    """Delete the pods of a node that has left the catalog, or the Services if it is the node of catalog sync."""
    pods = step.store.of(KubernetesPods)
    for pod in in_order(pods.by_node.get(node, {})):
        _touch(step, pods.remove(pods.key_of(pod)))
    services = step.store.of(KubernetesServices)
    for service in in_order(services.by_node.get(node, {})):
        _touch(step, services.remove(services.key_of(service)))


def _service_problem(service: KubernetesService) -> str:
    """Return why a Service cannot be stored, or ``""``."""
    if max(len(service.namespace), len(service.name)) > 63 or not parse_account(
        f"{service.namespace}/{service.name}"
    ):
        return "its name and its namespace must be valid in Kubernetes"
    if len(service.ports) > PORTS_MAX:
        return f"it has more than {PORTS_MAX} ports"
    for mapping in service.ports:
        numbers = mapping.port, mapping.target, *(number for _, number in mapping.endpoint_targets if number)
        if not all(0 < number < 65536 for number in numbers if isinstance(number, int)):
            return "its ports must be from 1 to 65535"
        if problem := port_name_problem(mapping.name):
            return problem
    return _addresses_problem(service.addresses)


def _addresses_problem(addresses: tuple[str, ...]) -> str:
    if len(addresses) > min(ADDRESSES_MAX, len(set(addresses))):
        return "it can have only one address of each IP family"
    for address in addresses:
        if problem := extra_address_problem(address):
            return f"its address {address[:80]!r} {problem}"
        if address != str(ip_address(address)):
            return f"its address {address} must be written as {ip_address(address)}"
    return ""


def _require_node(step: Step, node: str) -> None:
    if node not in step.store.nodes.rows:
        raise Refused(UNKNOWN_NODE, f"Missing node registration of {node[:80]!r}: register the node first")


def _touch(step: Step, *rows: KubernetesService | KubernetesPod | None) -> None:
    """Touch the watch keys of rows that were added, changed or removed."""
    services = step.store.of(KubernetesServices)
    pods = step.store.of(KubernetesPods)
    for row in rows:
        if row is None:
            continue
        step.touch(*ANY_CHANGE)
        step.mark(row.scope in services.selector_keys, *scope_key(row.scope))
        for address in row.addresses:
            step.mark(address in services.by_address or address in pods.by_address, BY_ADDRESS, address)
        if isinstance(row, KubernetesPod):
            step.mark(row.node in pods.by_node, BY_NODE, row.node)
        else:
            step.mark(row.mesh_name in services.by_mesh_name, BY_MESH_NAME, row.mesh_name)
