"""Plans the writes that make the catalog match the Services. Pure.

The work for a change depends on the Service that changed, and not on how many there are.

Sync changes only the instances that it has written, and only once it has complete lists. A Service with an invalid
annotation and no instances gets the default weight and metadata, but is not synced while its name, port or
``service-sync`` is invalid.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from node.processes.kubernetes.annotations import Invalid
from node.processes.kubernetes.objects import EndpointSlice, Key, Service
from node.processes.kubernetes.pod_settings import PodSettings
from node.processes.kubernetes.sync.cluster_ips import Routing, routing_of
from node.processes.kubernetes.sync.instances import Claim, Instance, Selection, Synced, claim_of
from node.processes.kubernetes.sync.service_rows import row_of
from raftstate.model.rows.catalog import CRITICAL, PASSING
from raftstate.model.rows.kubernetes import KubernetesService
from raftstate.model.values.pods import CLUSTER_META, NAMESPACE_META, READY_CHECK, SERVICE_META


class Change(NamedTuple):
    """The old and new state of one instance; None if it does not exist."""

    name: str
    id: str
    old: Synced | None
    new: Synced | None

    def operations(self, node: str) -> Iterator[dict[str, Any]]:
        """Yield at most two operations for a transaction."""
        old = self.old
        new = self.new
        if new is None:
            yield {"Service": {"Verb": "delete", "Node": node, "Service": {"ID": self.id}}}
            return
        if old is None or old.instance != new.instance:
            yield {"Service": {"Verb": "set", "Node": node, "Service": new.instance}}
        if old is None or old.is_ready != new.is_ready:
            status, output = (PASSING, "ready") if new.is_ready else (CRITICAL, "its endpoint is not ready")
            check = {"Node": node, "CheckID": READY_CHECK + self.id, "Name": "Pod Ready", "ServiceID": self.id}
            yield {"Check": {"Verb": "set", "Check": check | {"Status": status, "Output": output}}}


class CatalogPlan:
    """What the Services claim, and what the catalog has, by service name."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._claims: dict[str, dict[Key, Claim]] = {}
        self._names: dict[Key, str] = {}
        self._actual: dict[str, dict[str, Synced]] = {}
        self._dirty: set[str] = set()
        self._mesh_pods: dict[Key, dict[str, PodSettings]] = {}
        self.cluster_ips: dict[Key, Routing] = {}
        """The routes of each Service that selects injected pods, for a namespace that is not routed by Service."""
        self.rows: dict[Key, KubernetesService] = {}
        self.problems: dict[Key | str, str] = {}
        """By Service, or by service name."""

    def load(self, instances: Iterable[Instance], readiness: Mapping[str, bool]) -> None:
        """Replace the catalog's rows. Those that this cluster has not written are never touched."""
        self._actual = {}
        for item in instances:
            if (item.meta or {}).get(CLUSTER_META) == self._selection.cluster:
                self._actual.setdefault(item.service, {})[item.id] = Synced(item, readiness.get(item.id))
        self._dirty |= self._actual.keys() | self._claims.keys()

    def update(
        self,
        key: Key,
        service: Service | None,
        slices: Sequence[EndpointSlice],
        injected: Mapping[str, PodSettings],
        nodes: Mapping[str, str],
    ) -> None:
        """Record a Service's state. ``injected`` has the settings of each injected pod, by its UID."""
        known = self._mesh_pods.pop(key, {})  # an EndpointSlice can outlast its pod
        self.problems.pop(key, None)
        self.cluster_ips.pop(key, None)
        self.rows.pop(key, None)
        if name := self._names.pop(key, ""):
            del self._claims[name][key]
            self._dirty.add(name)
        if service is None or key[0] not in self._selection.namespaces:
            return
        uids = (endpoint.target_ref.uid for item in slices for endpoint in item.endpoints or ())
        mesh_pods = {uid: settings for uid in uids if (settings := injected.get(uid) or known.get(uid))}
        self._mesh_pods[key] = mesh_pods
        if row := row_of(service, slices, mesh_pods, self._selection.cluster):
            self.rows[key] = row
        if routing := routing_of(service, slices, mesh_pods, self._selection.cluster):
            self.cluster_ips[key] = routing
        try:
            claim = claim_of(service, slices, mesh_pods, nodes, self._selection, lambda: self._published(key))
        except Invalid as error:
            self.problems[key] = f"Service {'/'.join(key)} is not synced: {error}"
            return
        if claim is not None and claim.mistakes:
            self.problems[key] = (
                f"Service {'/'.join(key)} has an invalid setting, which is ignored: {claim.mistakes[0]}"
            )
        if claim is not None and (claim.rows or not mesh_pods):
            self._names[key] = claim.name
            self._claims.setdefault(claim.name, {})[key] = claim
            self._dirty.add(claim.name)

    def _published(self, key: Key) -> Instance | None:
        """Return one of a Service's instances in the catalog. Only an invalid Service needs this search."""
        metas = ((row.instance, row.instance.meta or {}) for rows in self._actual.values() for row in rows.values())
        return next((item for item, meta in metas if (meta.get(NAMESPACE_META), meta.get(SERVICE_META)) == key), None)

    def changes(self) -> list[Change]:
        """Return what differs since the last call. If writing it fails, `load` the catalog again."""
        dirty = sorted(self._dirty)
        self._dirty = set()
        changes = []
        for name in dirty:
            wanted = self._wanted(name)
            actual = self._actual.get(name, {})
            pairs = ((id, actual.get(id), wanted.get(id)) for id in sorted(wanted.keys() | actual.keys()))
            changes += [Change(name, id, old, new) for id, old, new in pairs if old != new]
        return changes

    def written(self, change: Change) -> None:
        """Record that the catalog has a change."""
        rows = self._actual.setdefault(change.name, {})
        rows.pop(change.id, None)
        if change.new is not None:
            rows[change.id] = change.new
        elif not rows:
            del self._actual[change.name]

    def _wanted(self, name: str) -> dict[str, Synced]:
        """Return a name's instances. It belongs to the namespace that has it, or else to the oldest Service's."""
        self.problems.pop(name, None)
        if not (claims := self._claims.get(name)):
            self._claims.pop(name, None)
            return {}
        holders = {(row.instance.meta or {}).get(NAMESPACE_META) for row in self._actual.get(name, {}).values()}
        owner, _ = min(claims, key=lambda key: (key[0] not in holders, claims[key].created, key))
        if others := sorted(key for key in claims if key[0] != owner and claims[key].rows):
            self.problems[name] = (
                f"Service {'/'.join(others[0])} is not synced, because the namespace {owner} has the name {name}: "
                "annotate it with another service-name, or set sync.namespaceSuffix"
            )
        return {id: row for key, claim in claims.items() if key[0] == owner for id, row in claim.rows.items()}
