"""The queries with which agents, catalog sync, setup and diagnoses read the tables."""

from raftstate.model.rows.kubernetes import (
    KubernetesCluster,
    KubernetesService,
    PodSummary,
    ServiceSummary,
)
from raftstate.model.values.pods import auth_method_of
from raftstate.state.auth_methods import METHODS, AuthMethods
from raftstate.state.kubernetes.selection import Selection
from raftstate.state.kubernetes.tables import ANY_CHANGE, BY_NODE, KubernetesPods
from raftstate.state.levels import rules_of
from raftstate.state.result import ReadResult
from raftstate.state.store import Store
from raftstate.state.table import in_order


def clusters(store: Store) -> ReadResult:
    """The clusters that are set up; none until every server can store their Services."""
    methods = in_order(store.of(AuthMethods).rows) if rules_of(store).routes_kubernetes_services else []
    rows = []
    for method in methods:
        name = method.config.node_prefix.removesuffix("-")
        if method.name == auth_method_of(name):
            rows.append(KubernetesCluster(name, method.config.namespaces))
    return store.result(rows, METHODS, ANY_CHANGE)


def node_pods(store: Store, node: str) -> ReadResult:
    """The pods that a node's agent has published."""
    return store.result(in_order(store.of(KubernetesPods).by_node.get(node, {})), (BY_NODE, node))


def pods(store: Store, cluster: str) -> ReadResult:
    """The pods of a cluster."""
    selection = Selection(store)
    selection.watch.add(ANY_CHANGE)
    own = (pod for pod in in_order(selection.pods.rows) if pod.cluster == cluster)
    rows = [PodSummary(pod.service, pod.namespace, pod.account, tuple(selection.further_ports(pod))) for pod in own]
    return selection.result(rows)


def services(store: Store) -> ReadResult:
    """The Services of all clusters."""
    selection = Selection(store)
    selection.watch.add(ANY_CHANGE)
    rows = []
    for service in in_order(selection.services.rows):
        selected = selection.pods_of(service) if selection.is_routed(service.scope) else []
        identities = tuple(sorted({pod.service for pod in selected}))
        clash = _clash(selection, service) if selected else ""
        rows.append(ServiceSummary(service.mesh_name, service, identities, clash))
    return selection.result(rows)


def _clash(selection: Selection, service: KubernetesService) -> str:
    subject = f"Service {service.namespace}/{service.name}"
    for address in service.addresses:
        owner = selection.owner_of(address)
        if owner is not None and owner is not service:
            return (
                f"the ClusterIP {address} of {subject} routes to a Service in the cluster {owner.cluster}: give the "
                "clusters distinct Service CIDRs"
            )
    holder = selection.service_named(service.mesh_name)
    if holder is service:
        return ""
    other = "a service in the catalog" if holder is None else f"a Service in the cluster {holder.cluster}"
    return f"hosts cannot call {subject} as {service.mesh_name}, because {other} has that name: rename one of them"
