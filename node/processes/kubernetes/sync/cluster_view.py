"""The Kubernetes objects that catalog sync follows, and which Services their changes affect."""

import asyncio
from typing import Any

from node.processes.kubernetes.annotations import INJECTED_LABEL
from node.processes.kubernetes.api import Kubernetes, Mirror
from node.processes.kubernetes.objects import EndpointSlice, Key, Node, Pod, Service
from node.processes.kubernetes.pod_settings import PodSettings
from node.processes.kubernetes.pod_status import injector_failure, join_warnings, settings_of, unscheduled_reason
from raftstate.model.rows.kubernetes import KubernetesCluster
from raftstate.model.values.pods import INJECTOR_WARNING

INJECTOR = "lictor-injector"
"""The injector's Service. It exists only if the injector is enabled."""


class ClusterView:
    """Services, EndpointSlices, nodes and injected pods. ``changed`` is set whenever `dirty` grows."""

    def __init__(self, kubernetes: Kubernetes, changed: asyncio.Event) -> None:
        self._changed = changed
        self.services = Mirror(kubernetes, "/api/v1/services", Service, self._on_service)
        self.slices = Mirror(kubernetes, "/apis/discovery.k8s.io/v1/endpointslices", EndpointSlice, self._on_slice)
        self.mirrors: list[Mirror[Any]] = [
            self.services,
            self.slices,
            Mirror(kubernetes, "/api/v1/nodes", Node, self._on_node),
            Mirror(kubernetes, "/api/v1/pods", Pod, self._on_pod, labelSelector=INJECTED_LABEL),
        ]
        self.nodes: dict[str, str] = {}
        """The address of each node."""
        self.injected: dict[str, PodSettings] = {}
        """The settings of each injected pod, by its UID."""
        self.dirty: set[Key] = set()
        """The Services that have changed. The reader empties it."""
        self._slices: dict[Key, dict[Key, EndpointSlice]] = {}
        self._by_pod: dict[str, set[Key]] = {}
        """The EndpointSlices that list each pod."""
        self._unscheduled: dict[Key, tuple[Pod, str]] = {}

    def warnings(self, own_namespace: str, cluster: KubernetesCluster | None = None) -> dict[str, str]:
        """Return the node warnings for what no agent sees: pods without a node, and an injector that is down."""
        warnings = join_warnings(self._unscheduled.values(), cluster)
        key = (own_namespace, INJECTOR)
        if key in self.services.rows and (failure := injector_failure(self.slices_of(key))):
            warnings[INJECTOR_WARNING] = failure
        return warnings

    def slices_of(self, service: Key) -> list[EndpointSlice]:
        """Return a Service's EndpointSlices."""
        return list(self._slices.get(service, {}).values())

    def mark_all(self) -> None:
        """Treat every Service as changed, including those of which only EndpointSlices remain."""
        self._mark(*self.services.rows, *self._slices)

    def _mark(self, *services: Key) -> None:
        self.dirty.update(services)
        self._changed.set()

    def _on_service(self, old: Service | None, new: Service | None) -> None:
        self._mark(*(item.key for item in (old, new) if item is not None))

    def _on_slice(self, old: EndpointSlice | None, new: EndpointSlice | None) -> None:
        if old is not None:
            del self._slices[old.service][old.key]
            if not self._slices[old.service]:
                del self._slices[old.service]
            for uid in _pods_in(old):
                self._by_pod[uid].remove(old.key)
                if not self._by_pod[uid]:
                    del self._by_pod[uid]
        if new is not None:
            self._slices.setdefault(new.service, {})[new.key] = new
            for uid in _pods_in(new):
                self._by_pod.setdefault(uid, set()).add(new.key)
        self._mark(*(item.service for item in (old, new) if item is not None))

    def _on_node(self, old: Node | None, new: Node | None) -> None:
        if old is not None:
            del self.nodes[old.metadata.name]
        if new is not None:
            self.nodes[new.metadata.name] = new.address
        if (old and old.address) != (new and new.address):
            self._mark(*(key for key, service in self.services.rows.items() if service.spec.type == "NodePort"))

    def _on_pod(self, old: Pod | None, new: Pod | None) -> None:
        if old is not None and self._unscheduled.pop(old.key, None) is not None:
            self._changed.set()
        if new is not None and (reason := unscheduled_reason(new)):
            self._unscheduled[new.key] = new, reason
            self._changed.set()
        before = self.injected.pop(old.metadata.uid, None) if old is not None else None
        if new is not None and (settings := settings_of(new)) is not None:
            uid = new.metadata.uid
            self.injected[uid] = settings
            if old is None or (old.metadata.uid, before) != (uid, settings):
                self._mark(*(self.slices.rows[key].service for key in self._by_pod.get(uid, ())))


def _pods_in(item: EndpointSlice) -> set[str]:
    return {endpoint.target_ref.uid for endpoint in item.endpoints or ()} - {""}
