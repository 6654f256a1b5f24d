"""One replica of catalog sync.

Each replica is an instance of the service ``k8s-sync-CLUSTER``, and writes unless an older one is healthy. Unlike a
lock, that needs no write while nothing changes. Two replicas may overlap briefly, and then write the same state.
"""

import asyncio
import logging
import time
from dataclasses import dataclass
from typing import Any

from node.api.client.client import ROUTES, ApiClient
from node.backend.selection.server_names import SERVER_SERVICE
from node.processes.kubernetes.api import Kubernetes, KubernetesError, Mirror, in_cluster
from node.processes.kubernetes.enrollment import instance_id, is_unenrolled
from node.processes.kubernetes.errors import IntegrationError
from node.processes.kubernetes.objects import Object
from node.processes.kubernetes.pod_settings import READY_PATH, pod_variable
from node.processes.kubernetes.probes import probe_server
from node.processes.kubernetes.sync.catalog_api import Catalog, Watch, connect
from node.processes.kubernetes.sync.catalog_writer import CatalogWriter, NameTaken
from node.processes.kubernetes.sync.cluster_ips import AddressRow
from node.processes.kubernetes.sync.cluster_view import ClusterView
from node.processes.kubernetes.sync.instances import HealthRow, Selection
from node.processes.kubernetes.sync.kubernetes_writer import KubernetesWriter
from node.tasks import wait_for_event
from raftstate.backoff import Backoff
from raftstate.model.rows.catalog import CRITICAL, PASSING, SIDECAR_SUFFIX
from raftstate.model.rows.kubernetes import KubernetesCluster
from raftstate.model.values.pods import SYNC_PREFIX
from raftstate.model.wire import Wire
from raftstate.user_errors import UserFacingError

log = logging.getLogger("lictor.kubernetes")

GRACE_S = 60
"""How long a replica may fail or hang before its check turns critical."""
HEARTBEAT_S = 5.0
RELOAD_S = 60.0
RETRY_S = 5.0
PAUSE_S = 0.2
ALL_TAGS = "*"


@dataclass(frozen=True)
class Export:
    """Which of the catalog's services get a Service, and in which namespace. An empty tag selects none."""

    tag: str
    namespace: str


class _Instance(Wire, frozen=True):
    id: str
    create_index: int


class _Replica(HealthRow, frozen=True):
    service: _Instance


def definition_of(cluster: str) -> dict[str, object]:
    """Return the service definition of this replica."""
    check = {"CheckID": _check_id(), "Name": "Catalog Sync", "TTL": f"{GRACE_S}s", "Status": PASSING}
    return {"Name": SYNC_PREFIX + cluster, "Checks": [check]}


def _check_id() -> str:
    return f"service:{instance_id()}"


class Sync:
    """Follows both sides, and writes while this replica is active."""

    def __init__(self, catalog: Catalog, kubernetes: Kubernetes, selection: Selection, export: Export) -> None:
        self._catalog = catalog
        self._kubernetes = kubernetes
        self._selection = selection
        self._export = export
        self._changed = asyncio.Event()
        self._view = ClusterView(kubernetes, self._changed)
        self._node = SYNC_PREFIX + selection.cluster
        self._replicas = Watch(catalog, ROUTES.health.service(self._node), list[_Replica], self._changed.set)
        self._addresses = Watch(catalog, ROUTES.kubernetes.virtual_addresses(), list[AddressRow], self._changed.set)
        self._names = Watch(catalog, ROUTES.catalog.services(), dict[str, list[str] | None], self._changed.set)
        self._clusters = Watch(catalog, ROUTES.kubernetes.clusters(), list[KubernetesCluster], self._changed.set)
        """Not one of the sources: writing does not wait for it."""
        self._sources: list[Mirror[Any] | Watch[Any]] = [*self._view.mirrors, self._replicas, self._addresses]
        self._sources += [self._names] if export.tag else []
        self._write_error = ""

    async def problem(self) -> str:
        """Return why this replica could not take over yet."""
        return "" if all(mirror.complete.is_set() for mirror in self._view.mirrors) else "it is listing the Services"

    async def run(self) -> None:
        """Run until cancelled. Raises UserFacingError if only a restart or an operator can help."""
        work = [source.run() for source in self._sources]
        try:
            async with asyncio.TaskGroup() as tasks:
                for item in (*work, self._clusters.run(), self._report_health(), self._write_while_active()):
                    tasks.create_task(item)
        except ExceptionGroup as group:
            raise group.exceptions[0] from None

    async def _report_health(self) -> None:
        healthy_at = time.monotonic()
        while True:
            errors = (source.error for source in self._sources)
            if not (error := next(filter(None, errors), self._write_error)):
                healthy_at = time.monotonic()
            status, output = (CRITICAL, error) if time.monotonic() - healthy_at > GRACE_S else (PASSING, "running")
            try:
                await self._catalog.update_check(_check_id(), status, output)
            except UserFacingError as failure:
                if is_unenrolled(failure):
                    raise IntegrationError("this pod's registration or its ACL token no longer exists") from None
                log.warning("%s; retrying", failure)
            await asyncio.sleep(HEARTBEAT_S)

    def _is_active(self) -> bool:
        replicas = sorted(self._replicas.value or (), key=lambda row: row.service.create_index)
        own = instance_id()
        is_first = (row.service.id == own for row in replicas if row.service.id == own or row.is_healthy)
        return next(is_first, False)

    async def _write_while_active(self) -> None:
        for mirror in self._view.mirrors:
            await mirror.complete.wait()
        backoff = Backoff(1.0, 10.0)
        while True:
            self._changed.clear()
            if not self._is_active():
                self._write_error = ""
                self._view.dirty.clear()
                await self._changed.wait()
                continue
            try:
                await self._write(backoff)
            except NameTaken:
                raise
            except UserFacingError as error:
                self._write_error = str(error)
                log.warning("%s; retrying", error)
                await asyncio.sleep(backoff.next_s())

    async def _write(self, backoff: Backoff) -> None:
        """Compare everything, and then write each change, for as long as this replica is active.

        Raises UserFacingError.
        """
        view = self._view
        namespace = self._export.namespace
        owner = await self._kubernetes.request("GET", "/api/v1/namespaces/kube-system", Object)
        catalog = CatalogWriter(self._catalog, self._selection, owner.metadata.uid)
        exports = KubernetesWriter(self._catalog, self._kubernetes, view, namespace, self._node, self._changed)
        log.info("this replica is active")
        view.mark_all()
        reload_at = 0.0
        try:
            while self._is_active():
                self._changed.clear()
                if time.monotonic() >= reload_at:  # to repair what others have changed
                    await catalog.load()
                    exports.mark(exports.problems)
                    reload_at = time.monotonic() + RELOAD_S
                dirty = view.dirty
                view.dirty = set()
                for key in dirty:
                    catalog.plan.update(
                        key, view.services.rows.get(key), view.slices_of(key), view.injected, view.nodes
                    )
                exports.mark(name for own, name in dirty if own == namespace)
                await catalog.write_instances()
                await self._write_addresses(catalog)
                self._write_error = await self._write_exports(exports)
                await catalog.report(
                    exports.problems.values(), view.warnings(pod_variable("POD_NAMESPACE"), self._cluster())
                )
                backoff.reset()
                await asyncio.sleep(PAUSE_S)
                await wait_for_event(self._changed, RETRY_S if self._write_error else reload_at - time.monotonic())
            log.info("this replica is on standby")
        finally:
            await exports.tasks.close()

    def _cluster(self) -> KubernetesCluster | None:
        return next((item for item in self._clusters.value or () if item.name == self._selection.cluster), None)

    async def _write_addresses(self, catalog: CatalogWriter) -> None:
        cluster = self._cluster()
        if cluster is not None:
            await catalog.write_services()
        elif self._clusters.value is None:
            return
        if (rows := self._addresses.value) is None:
            return
        written = await catalog.write_routes(rows, cluster.namespaces if cluster is not None else ())
        if self._addresses.value is rows:  # until the watch shows these writes
            self._addresses.value = written

    async def _write_exports(self, exports: KubernetesWriter) -> str:
        """Return the error, if any, because it must not stop the other direction."""
        try:
            if (selected := self._selected()) is not None:
                await exports.write(selected)
        except KubernetesError as error:
            log.warning("%s; retrying", error)
            return str(error)
        return ""

    def _selected(self) -> set[str] | None:
        """Return the services to sync to Kubernetes, or None if unknown. A mesh service's ports are closed."""
        if not (tag := self._export.tag):
            return set()
        if self._names.value is None or self._addresses.value is None:
            return None
        names = (name for name, tags in self._names.value.items() if tag == ALL_TAGS or tag in (tags or ()))
        selected = {name for name in names if not (name.endswith(SIDECAR_SUFFIX) or name.startswith(SYNC_PREFIX))}
        return selected - {SERVER_SERVICE} - {row.service for row in self._addresses.value if row.has_sidecars}


async def run_sync(api: ApiClient, selection: Selection, export: Export) -> None:
    """Run one replica until it is cancelled. Raises UserFacingError."""
    async with in_cluster() as kubernetes, connect(api) as catalog:
        sync = Sync(catalog, kubernetes, selection, export)
        async with probe_server({READY_PATH: sync.problem}):
            await sync.run()
