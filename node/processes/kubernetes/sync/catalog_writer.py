"""Writes a cluster's Services, its ClusterIPs and the problems of its sync to the catalog."""

import logging
from collections.abc import Container, Iterable, Mapping, Sequence

from msgspec.structs import replace

from node.api.client.client import ROUTES
from node.api.client.errors import Rejected
from node.backend.selection.external_checks import EXTERNAL_NODE
from node.processes.kubernetes.errors import IntegrationError
from node.processes.kubernetes.objects import Key
from node.processes.kubernetes.sync.catalog_api import Catalog
from node.processes.kubernetes.sync.cluster_ips import AddressRow, plan_routes
from node.processes.kubernetes.sync.instances import Instance, Selection
from node.processes.kubernetes.sync.to_catalog import CatalogPlan, Change
from raftstate.model.rows.catalog import NODE_WARNING, PASSING, WARNING
from raftstate.model.rows.kubernetes import KubernetesService, ServiceSummary
from raftstate.model.values.address import LOOPBACK
from raftstate.model.values.pods import CLUSTER_IP_WARNING, CLUSTER_META, READY_CHECK, SYNC_PREFIX, SYNC_WARNING
from raftstate.model.wire import Wire
from raftstate.state.commands import TXN_OPERATIONS_MAX

log = logging.getLogger("lictor.kubernetes")

OWNER_META = "k8s-cluster-uid"
"""The node metadata key for the UID of the cluster's ``kube-system`` namespace."""
PROBLEMS_SHOWN = 3
_BATCH = TXN_OPERATIONS_MAX // 2


class NameTaken(IntegrationError):
    """The cluster's node in the catalog belongs to another cluster."""


class _Node(Wire, frozen=True):
    meta: dict[str, str] | None = None


class _NodeServices(Wire, frozen=True):
    node: _Node | None = None
    services: tuple[Instance, ...] | None = None


class _Check(Wire, frozen=True):
    check_id: str
    status: str
    output: str = ""


class CatalogWriter:
    """Keeps its own copy of what it has written, so that a change needs no read.

    Every method raises UserFacingError.
    """

    def __init__(self, catalog: Catalog, selection: Selection, owner: str) -> None:
        self._catalog = catalog
        self._cluster = selection.cluster
        self._owner = owner
        self.node = SYNC_PREFIX + selection.cluster
        self.plan = CatalogPlan(selection)
        self._reported: dict[str, str] = {}
        """The output of each warning, by its name."""
        self._address_problems: list[str] = []
        self._stored: dict[Key, KubernetesService] | None = None
        """The Services that the servers have; None if they must be read again."""
        self._clashes: list[str] = []

    async def load(self) -> None:
        """Read what the catalog has, and create the node if it is missing. Raises NameTaken."""
        rows, _ = await self._catalog.get(ROUTES.catalog.node_services(self.node), _NodeServices)
        if rows.node is None:
            meta = {EXTERNAL_NODE: "true", "external-source": "kubernetes", CLUSTER_META: self._cluster}
            node = {"Node": self.node, "Address": LOOPBACK, "Meta": meta | {OWNER_META: self._owner}}
            await self._catalog.transact([{"Node": {"Verb": "cas", "Node": node}}])
        elif (rows.node.meta or {}).get(OWNER_META) != self._owner:
            raise NameTaken(
                f"the node {self.node} belongs to another Kubernetes cluster: choose another name, or deregister "
                "that node if its cluster is gone"
            )
        checks, _ = await self._catalog.get(ROUTES.health.node_checks(self.node), list[_Check])
        readiness = {item.check_id.removeprefix(READY_CHECK): item.status == PASSING for item in checks}
        self._reported = {
            item.check_id.removeprefix(NODE_WARNING): item.output
            for item in checks
            if item.check_id.startswith(NODE_WARNING)
        }
        self.plan.load(rows.services or (), readiness)
        self._stored = None

    async def write_services(self) -> None:
        """Write the Services that differ. Deletions come first, because a ClusterIP may have been reused."""
        if self._stored is None:
            self._stored = await self._read_services()
        wanted = self.plan.rows
        if removed := sorted(self._stored.keys() - wanted.keys()):
            await self._catalog.remove_services(self._cluster, removed)
        changed = [row for key, row in wanted.items() if row != self._stored.get(key)]
        for start in range(0, len(changed), _BATCH):
            await self._catalog.put_services(self._cluster, changed[start : start + _BATCH])
        self._stored = dict(wanted)

    async def _read_services(self) -> dict[Key, KubernetesService]:
        summaries, _ = await self._catalog.get(ROUTES.kubernetes.services(), list[ServiceSummary])
        own = [item for item in summaries if item.service.cluster == self._cluster]
        self._clashes = [item.clash for item in own if item.clash]
        rows = (replace(item.service, create_index=0, modify_index=0) for item in own)
        return {(row.namespace, row.name): row for row in rows}

    async def write_instances(self) -> None:
        """Write the instances that differ."""
        changes = self.plan.changes()
        for start in range(0, len(changes), _BATCH):
            await self._write(changes[start : start + _BATCH])
        if changes:
            log.info("synced %d instances to the catalog", len(changes))

    async def _write(self, changes: Sequence[Change]) -> None:
        """Write one transaction. If it is invalid, halve it, so that one Service cannot block the others."""
        try:
            await self._catalog.transact([item for change in changes for item in change.operations(self.node)])
        except Rejected as error:
            if error.status not in (400, 409, 413):
                raise
            # This fails if the node was deregistered, which is no fault of these instances.
            await self._catalog.transact([{"Node": {"Verb": "get", "Node": {"Node": self.node}}}])
            if changes[1:]:
                await self._write(changes[: len(changes) // 2])
                await self._write(changes[len(changes) // 2 :])
            else:
                self.plan.problems[changes[0].name] = f"the catalog rejects {changes[0].name}: {str(error)[:300]}"
        else:
            for change in changes:
                self.plan.written(change)

    async def write_routes(self, actual: Sequence[AddressRow], routed: Container[str]) -> list[AddressRow]:
        """Write the routes of the ClusterIPs that differ from ``actual``, and return the new state.

        ``routed`` has the namespaces whose routes the servers derive instead.
        """
        wanted = (routing for (namespace, _), routing in self.plan.cluster_ips.items() if namespace not in routed)
        changes, self._address_problems = plan_routes(wanted, actual, self._cluster)
        rows = {row.service: row for row in actual}
        # A ClusterIP that moves to another service is added there first, so that it always has a route.
        for service in sorted(changes, key=lambda name: len(rows[name].routes) - len(changes[name])):
            routes = sorted(changes[service], key=lambda route: (route.address, route.port))
            await self._catalog.put_cluster_ips(service, self._cluster, routes)
            log.info("%d ClusterIP ports are routed to %s", len(routes), service)
            others = (route for route in rows[service].routes if route.cluster != self._cluster)
            rows[service] = replace(rows[service], routes=changes[service].union(others))
        return list(rows.values())

    async def report(self, others: Iterable[str], warnings: Mapping[str, str]) -> None:
        """Show what cannot be synced or routed as warnings of the node, beside these other warnings by name."""
        wanted = {
            SYNC_WARNING: _summary(sorted((*self.plan.problems.values(), *self._clashes, *others))),
            CLUSTER_IP_WARNING: _summary(self._address_problems),
            **warnings,
        }
        for name in self._reported | wanted:
            if (text := wanted.get(name, "")) != self._reported.get(name, ""):
                check = {"Node": self.node, "CheckID": NODE_WARNING + name, "Name": f"Node Warning: {name}"}
                operation = {
                    "Verb": "set" if text else "delete",
                    "Check": check | {"Status": WARNING, "Output": text},
                }
                await self._catalog.transact([{"Check": operation}])
                self._reported[name] = text


def _summary(problems: Sequence[str]) -> str:
    more = f" (and {len(problems) - PROBLEMS_SHOWN} more)" if problems[PROBLEMS_SHOWN:] else ""
    return "; ".join(problems[:PROBLEMS_SHOWN]) + more
