"""Writes the catalog's selected services to one Kubernetes namespace."""

import asyncio
import logging
from collections.abc import Collection, Iterable
from functools import partial

from node.api.client.client import ROUTES
from node.processes.kubernetes.annotations import Invalid
from node.processes.kubernetes.api import CONFLICT, NOT_FOUND, Kubernetes, KubernetesError
from node.processes.kubernetes.objects import EndpointSlice, Service
from node.processes.kubernetes.sync.catalog_api import Catalog, Watch
from node.processes.kubernetes.sync.cluster_view import ClusterView
from node.processes.kubernetes.sync.to_kubernetes import Health, Write, plan_service
from node.tasks import Tasks

log = logging.getLogger("lictor.kubernetes")

_REJECTED = (400, 403, 422)
"""The statuses that concern one object, such as an exceeded quota."""


class KubernetesWriter:
    """Follows the instances of each selected service, except those on ``own_node``, which came from this cluster."""

    def __init__(
        self,
        catalog: Catalog,
        kubernetes: Kubernetes,
        view: ClusterView,
        namespace: str,
        own_node: str,
        changed: asyncio.Event,
    ) -> None:
        self._catalog = catalog
        self._kubernetes = kubernetes
        self._view = view
        self.namespace = namespace
        self._own_node = own_node
        self._changed = changed
        self._watches: dict[str, tuple[Watch[list[Health]], asyncio.Task[None]]] = {}
        self._dirty: set[str] = set()
        self.tasks = Tasks("catalog sync")
        self.problems: dict[str, str] = {}

    def mark(self, names: Iterable[str]) -> None:
        """Compare these names in the next `write`."""
        self._dirty.update(names)

    def _on_change(self, name: str) -> None:
        self._dirty.add(name)
        self._changed.set()

    async def write(self, selected: Collection[str]) -> None:
        """Write what differs. ``selected`` must come from a complete list. Raises KubernetesError."""
        for name in self._watches.keys() ^ selected:
            if name in self._watches:
                self._watches.pop(name)[1].cancel()
                self._dirty.add(name)
            else:
                read = ROUTES.health.service(name)
                watch = Watch(self._catalog, read, list[Health], partial(self._on_change, name))
                self._watches[name] = watch, self.tasks.spawn(watch.run())
        for name in sorted(self._dirty):
            self._dirty.remove(name)
            try:
                await self._write_service(name)
            except KubernetesError:
                self._dirty.add(name)
                raise

    async def _write_service(self, name: str) -> None:
        rows = self._watches[name][0].value if name in self._watches else []
        if rows is None:
            return
        rows = [row for row in rows if row.node.node != self._own_node]
        key = (self.namespace, name)
        view = self._view
        self.problems.pop(name, None)
        try:
            for write in plan_service(self.namespace, name, rows, view.services.rows.get(key), view.slices_of(key)):
                await self._send(write)
        except Invalid as error:
            self.problems[name] = f"the service {name} is not synced to Kubernetes: {error}"
        except KubernetesError as error:
            if error.status in _REJECTED:
                self.problems[name] = str(error)[:300]
            elif error.status not in (CONFLICT, NOT_FOUND):  # the watch will bring the change that caused those
                raise

    async def _send(self, write: Write) -> None:
        """Put the result into the view at once, so that the next comparison does not repeat the write."""
        request = self._kubernetes.request
        key = (self.namespace, write.name)
        is_deleted = write.method == "DELETE"
        if is_deleted:
            await request(write.method, write.path, object, write.body)
            (self._view.services if write.is_service else self._view.slices).put(key, None)
        elif write.is_service:
            self._view.services.put(key, await request(write.method, write.path, Service, write.body))
        else:
            self._view.slices.put(key, await request(write.method, write.path, EndpointSlice, write.body))
        log.info(
            "%s %s %s",
            "deleted" if is_deleted else "wrote",
            "Service" if write.is_service else "EndpointSlice",
            write.name,
        )
