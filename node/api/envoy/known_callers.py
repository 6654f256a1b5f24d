"""The calling instances that the agent knows from its views, for one Envoy's stream.

They only determine which connections get their own filter chain. Authorization does not depend on them.
"""

from collections.abc import Callable, Iterable

from node.backend.state_reads.live_views import View, Views, ViewSet
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.rows.registration_limits import mesh_names

SIDECAR_SUFFIX = "-sidecar-proxy"
"""Services with this suffix are sidecars, which never appear as callers."""
WATCHED_SERVICES_MAX = 128
"""Maximum services whose instances are watched. Instances of other services share a filter chain."""


class KnownCallers:
    """Instances of selected services, and the names of all services. ``changed`` is called on each change."""

    def __init__(self, views: Views, changed: Callable[[], None]) -> None:
        self._held_views = ViewSet(views, changed)
        self._views: dict[str, View] = {}
        """By service. The view of all services has the empty key."""

    def watch(self, services: Iterable[str], *, all_services: bool) -> None:
        """Watch the instances of these services and, if ``all_services``, the names of all services."""
        wanted: dict[str, tuple[str, dict[str, str]]] = {
            service: ("health.connect", {"service": service}) for service in sorted(services)[:WATCHED_SERVICES_MAX]
        }
        if all_services:
            wanted[""] = ("catalog.service_names", {})
        for key in self._views.keys() - wanted.keys():
            self._held_views.release(self._views.pop(key))
        for key in wanted.keys() - self._views.keys():
            self._views[key] = self._held_views.acquire(*wanted[key])

    def instances(self) -> dict[str, tuple[str, ...]]:
        """Return the known instances by service."""
        return {key: _instances(view) for key, view in self._views.items() if key and view.is_loaded}

    def services(self) -> tuple[str, ...]:
        """Return the names of all services; empty unless they are being watched and have arrived."""
        view = self._views.get("")
        names = mesh_names(view.rows if view is not None else ())
        return tuple(sorted(name for name in names if not name.endswith(SIDECAR_SUFFIX)))

    def close(self) -> None:
        """Release all views."""
        self._held_views.release_all()


def _instances(view: View) -> tuple[str, ...]:
    """Return the instances that the sidecars in a view belong to."""
    return view.memo("instances", lambda: _instance_ids(view.typed(InstanceHealth)))


def _instance_ids(rows: Iterable[InstanceHealth]) -> tuple[str, ...]:
    instance_ids = {row.service.proxy.destination_service_id for row in rows if row.service.proxy is not None}
    return tuple(sorted(instance_ids - {""}))
