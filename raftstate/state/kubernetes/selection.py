"""Which pods a Service selects, which ports their sidecars serve, and who owns a name or an address."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from raftstate.entries.kinds.service_defaults import port_protocols
from raftstate.model.rows.catalog import CRITICAL, SERF_HEALTH, SIDECAR_SUFFIX, InstanceHealth, ServiceInstance
from raftstate.model.rows.kubernetes import KubernetesPod, KubernetesService, PortMapping, Scope
from raftstate.model.rows.ports import PORTS_MAX, default_port_name, numbered_port, port_name_problem
from raftstate.model.values.pods import SYNC_PREFIX, auth_method_of
from raftstate.state.auth_methods import METHODS, AuthMethods
from raftstate.state.catalog_tables import destination_of
from raftstate.state.changes import WatchKey
from raftstate.state.external import gateways_to
from raftstate.state.instance_health import instance_health
from raftstate.state.kubernetes.tables import (
    BY_ADDRESS,
    BY_MESH_NAME,
    KubernetesPods,
    KubernetesServices,
    scope_key,
)
from raftstate.state.result import ReadResult
from raftstate.state.store import Store
from raftstate.state.stored_names import find_entry
from raftstate.state.table import in_order


class Selection:
    """The reads of one query. It records the watch keys of everything that it has looked at."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.services = store.of(KubernetesServices)
        self.pods = store.of(KubernetesPods)
        self.watch: set[WatchKey] = set()
        self._is_routed: dict[Scope, bool] = {}
        self._selected: dict[tuple[Scope, str], list[KubernetesPod]] = {}

    def result(self, value: Any) -> ReadResult:
        """Return the query's result."""
        return self.store.result(value, *sorted(self.watch))

    def is_routed(self, scope: Scope) -> bool:
        """Whether a namespace is routed by Service."""
        if scope not in self._is_routed:
            cluster, namespace = scope
            self.watch.add(METHODS)
            method = self.store.of(AuthMethods).rows.get(auth_method_of(cluster))
            self._is_routed[scope] = method is not None and namespace in method.config.namespaces
        return self._is_routed[scope]

    def _routed_by_age[R: (KubernetesService, KubernetesPod)](self, rows: dict[Any, R] | None) -> list[R]:
        if rows is None:
            return []
        return sorted((row for row in in_order(rows) if self.is_routed(row.scope)), key=lambda row: row.create_index)

    def owner_of(self, address: str) -> KubernetesService | KubernetesPod | None:
        """Return the oldest Service at an address, or else the newest pod, because pods' addresses are reused."""
        self.watch.add((BY_ADDRESS, address))
        services = self._routed_by_age(self.services.by_address.get(address))
        if services:
            return services[0]
        pods = self._routed_by_age(self.pods.by_address.get(address))
        return pods[-1] if pods and self.app_of(pods[-1]) is not None else None

    def service_named(self, name: str) -> KubernetesService | None:
        """Return the oldest Service with a mesh name, unless a service in the catalog has that name."""
        if "_" not in name:
            return None
        name = name.lower()
        self.watch.add((BY_MESH_NAME, name))
        services = self._routed_by_age(self.services.by_mesh_name.get(name))
        return services[0] if services and not self._is_registered(name) else None

    def _is_registered(self, name: str) -> bool:
        """Synced instances do not count, because an annotation in any namespace can name them."""
        catalog = self.store.services
        gateways, keys = gateways_to(self.store, name)
        self.watch.update(keys)
        for spelling in (*catalog.spellings.of(name), *catalog.destination_spellings.of(name)):
            self.watch.update((("service", spelling), ("connect", spelling)))
            nodes = (node for node, _ in catalog.by_name.get(spelling, ()))
            if spelling in catalog.by_destination or not all(node.startswith(SYNC_PREFIX) for node in nodes):
                return True
        return bool(gateways)

    def pods_of(self, service: KubernetesService) -> list[KubernetesPod]:
        """Return the registered pods that a Service selects, ready or not."""
        key = (service.scope, service.name)
        if key not in self._selected:
            self._selected[key] = self._select(service)
        return self._selected[key]

    def _select(self, service: KubernetesService) -> list[KubernetesPod]:
        self.watch.add(scope_key(service.scope))
        if service.selector:
            groups = (self.pods.by_label.get((service.scope, label), {}) for label in service.selector.items())
            candidates = min(groups, key=len)
        else:
            groups = (self.pods.by_address.get(address, {}) for address in service.endpoints)
            candidates = {key: pod for group in groups for key, pod in group.items()}
        selected = (pod for pod in in_order(candidates) if _selects(service, pod) and self.app_of(pod) is not None)
        return sorted(selected, key=lambda pod: pod.id)

    def app_of(self, pod: KubernetesPod) -> ServiceInstance | None:
        """Return a pod's instance, if it is registered at the pod's address."""
        self.watch.add(("service", pod.service))
        row = self.store.services.rows.get((pod.node, pod.id))
        return row if row is not None and row.service == pod.service and row.address in pod.addresses else None

    def sidecar_of(self, pod: KubernetesPod) -> ServiceInstance | None:
        """Return a pod's sidecar, if it is registered at the pod's address."""
        self.watch.update((("connect", pod.service), ("connect-health", pod.service)))
        row = self.store.services.rows.get((pod.node, pod.id + SIDECAR_SUFFIX))
        return (
            row if row is not None and destination_of(row) == pod.service and row.address in pod.addresses else None
        )

    def health_of(self, row: ServiceInstance, *, ignores_readiness: bool) -> InstanceHealth:
        """Return an instance with the checks that decide whether it gets calls."""
        health = instance_health(self.store, row)
        if ignores_readiness:
            return replace(health, checks=tuple(check for check in health.checks if check.check_id == SERF_HEALTH))
        return health

    def is_ready(self, service: KubernetesService, pod: KubernetesPod) -> bool:
        """Whether a pod can take a Service's calls."""
        sidecar = self.sidecar_of(pod)
        if sidecar is None:
            return False
        return self.health_of(sidecar, ignores_readiness=service.ignores_readiness).status() != CRITICAL

    def registered_ports(self, pod: KubernetesPod) -> dict[int, str]:
        """Return the names of the ports that a pod has registered, by number. A single port has an empty name."""
        app = self.app_of(pod)
        if app is None or not app.port:
            return {}
        return {port.port: port.name for port in app.ports} if app.ports else {app.port: ""}

    def served_ports(self, pod: KubernetesPod) -> list[int]:
        """Return the ports that a pod has registered or declared, and those that a Service targets."""
        self.watch.add(scope_key(pod.scope))
        numbers = {*self.registered_ports(pod), *(number for _, number in pod.ports)}
        for service in self._services_of(pod):
            numbers.update(map(pod.target_of, service.ports))
        return sorted(number for number in numbers if number and not pod.is_excluded(number))[:PORTS_MAX]

    def _services_of(self, pod: KubernetesPod) -> Iterator[KubernetesService]:
        """Selectors use few distinct sets of keys, so this looks up the pod's values for each set."""
        scope = pod.scope
        for keys in self.services.selector_keys.get(scope, ()):
            values = tuple(map(pod.labels.get, keys))
            candidates = self.services.by_selector.get((scope, keys, values), {})
            yield from (service for service in candidates.values() if keys or _selects(service, pod))

    def further_ports(self, pod: KubernetesPod) -> list[int]:
        """Return the `served_ports` that a pod has not registered."""
        registered = self.registered_ports(pod)
        return [number for number in self.served_ports(pod) if number not in registered]

    def port_name(self, pod: KubernetesPod, number: int) -> str:
        """Return the name by which callers ask a pod's sidecar for a port; empty for its default port."""
        app = self.app_of(pod)
        if app is not None and app.port == number:
            return ""
        registered = self.registered_ports(pod)
        if number in registered:
            return registered[number]
        names = [name for name, _ in pod.ports]
        name = next((name for name, declared in pod.ports if declared == number), "")
        is_unique = names.count(name) == 1 and name not in registered.values()
        return name if is_unique and not port_name_problem(name) else numbered_port(number)

    def protocol_of(self, pod: KubernetesPod, port_name: str) -> str:
        """Return the protocol that the ``service-defaults`` of a pod's identity set for a port, or ``""``."""
        defaults = find_entry(self.store, "service-defaults", pod.service, self.watch.add)
        app = self.app_of(pod)
        if defaults is None or app is None:
            return ""
        own = dict(port_protocols(defaults.entry)).get(port_name or default_port_name(app.ports))
        return str(own or defaults.entry.get("Protocol") or "").lower()


def targets_of(service: KubernetesService, pod: KubernetesPod) -> dict[PortMapping, int]:
    """Return the pod's number for each port of a Service that routes through its sidecar."""
    numbers = {mapping: pod.target_of(mapping) for mapping in service.ports}
    return {mapping: number for mapping, number in numbers.items() if number and not pod.is_excluded(number)}


def _selects(service: KubernetesService, pod: KubernetesPod) -> bool:
    if service.scope != pod.scope:
        return False
    if service.selector:
        return service.selector.items() <= pod.labels.items()
    return any(address in service.endpoints for address in pod.addresses)
