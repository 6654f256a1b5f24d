"""The configuration of a mesh gateway: its routing table, built from views of this and the linked clusters."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, override

import msgspec
from msgspec.structs import replace

from node.agent.proxy_config.builder import ConfigBuilder, KindPart
from node.agent.proxy_config.leaf import LeafEntry
from node.backend.protocol.operator_rpcs import GetFederation
from node.backend.selection.listed_instances import endpoints_in
from node.backend.state_reads.live_views import View
from node.errors import NodeError
from node.jobs import AgentJob
from node.tasks import Tasks
from proxy.net.jobs import rounds
from raftstate.entries.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.mesh_gateway import GatewayCluster, MeshGateway, Route, instance_route, service_route
from raftstate.model.values.filter import BadFilter
from raftstate.model.values.name_case import name_key

DIALABLE_POLL_S = 10.0
DIALABLE_RETRY_S = 1.0
Subsets = tuple[tuple[str, bool], ...]
"""The filter and ``OnlyPassing`` of each subset of a service."""


class MeshGatewayBuilder(ConfigBuilder):
    """Watches every service that other clusters may call, and the gateways of those clusters."""

    @override
    def open(self, leaf: LeafEntry) -> None:
        """Acquire the views."""
        super().open(leaf)
        view_set = self._view_set
        self._names = view_set.acquire("mesh_gateway.services")
        self._clusters = view_set.acquire("mesh_gateway.clusters")
        self._servers = view_set.acquire("mesh_gateway.server_routes")
        self._resolvers = view_set.acquire("config.list", {"kind": SERVICE_RESOLVER.name})
        self._instances: dict[str, View] = {}
        self._gateways: dict[str, View] = {}
        self._was_complete = False
        self._dialable: bool | None = None
        tasks = Tasks("mesh gateway")
        self._resources.push_async_callback(tasks.close)
        tasks.start_job(AgentJob.MESH_GATEWAY_DIALABILITY, self._follow_dialable)

    @override
    def _build_kind(self, partial: bool) -> KindPart:
        return KindPart(
            self._configure(self._declared_upstreams(), partial),
            {"gateway_routes": self._routes(partial), "gateway_clusters": self._linked_clusters(partial)},
        )

    def _routes(self, allow_unknown: bool) -> dict[str, Route] | None:
        if not all(view.is_loaded for view in (self._names, self._resolvers, self._revocations, self._servers)):
            return None
        self._watch(
            self._instances,
            self._names.row or (),
            lambda name: self._view_set.acquire("health.connect", {"service": name}),
        )
        loaded = {name: view for name, view in self._instances.items() if view.is_loaded}
        # A running gateway keeps its table until the first one of this stream is complete.
        self._was_complete |= len(loaded) == len(self._instances)
        if not (self._was_complete or allow_unknown):
            return None
        subsets = self._resolvers.memo("subsets", lambda: _subsets_by_service(self._resolvers.rows.values()))
        revoked = self._revocations.memo("revoked instances", lambda: _revoked_instances(self._revocations))
        routes = dict(msgspec.convert(self._servers.row or {}, dict[str, Route]))
        for name, view in loaded.items():
            own = subsets.get(name, ())
            build = partial(_routes_of, name, view, own, revoked)
            routes |= view.memo(("gateway routes", own, revoked), build)
        return routes

    def _linked_clusters(self, allow_unknown: bool) -> tuple[GatewayCluster, ...] | None:
        if not self._clusters.is_loaded or (self._dialable is None and not allow_unknown):
            return None
        clusters = self._clusters.typed(GatewayCluster)
        self._watch(
            self._gateways,
            [item.cluster for item in clusters],
            lambda cluster: self._view_set.acquire("mesh_gateway.list", cluster=cluster),
        )
        views = self._gateways
        return tuple(
            replace(
                item,
                dials_us=bool(self._dialable),  # while that is unknown, a control connection does no harm
                gateways=_gateways_in(views[item.cluster]),
            )
            for item in clusters
        )

    def _watch(self, views: dict[str, View], names: Iterable[str], acquire: Callable[[str], View]) -> None:
        wanted = set(names)
        for name in views.keys() - wanted:
            self._view_set.release(views.pop(name))
        for name in sorted(wanted - views.keys()):
            views[name] = acquire(name)

    async def _follow_dialable(self) -> None:
        for _ in rounds():
            with suppress(NodeError):  # no server is reachable, so the last value stays
                federation = await self._views.call_operator(GetFederation())
                before = self._dialable
                self._dialable = federation.get("Dialable", True)
                if before != self._dialable:
                    self._on_change()
            await asyncio.sleep(DIALABLE_RETRY_S if self._dialable is None else DIALABLE_POLL_S)


def _gateways_in(view: View) -> tuple[MeshGateway, ...] | None:
    is_known = view.is_loaded and (view.rows or not view.error)
    return view.typed(MeshGateway) if is_known else None


def _subsets_by_service(resolvers: Iterable[dict[str, Any]]) -> dict[str, Subsets]:
    """Resolvers whose names differ only in case select from the same instances."""
    subsets: dict[str, Subsets] = {}
    for entry in resolvers:
        key = name_key(entry["Name"])
        parts = (entry.get("Subsets") or {}).values()
        own = ((part.get("Filter") or "", bool(part.get("OnlyPassing"))) for part in parts)
        subsets[key] = (*subsets.get(key, ()), *own)
    return subsets


_Revoked = frozenset[tuple[str, str, str]]
"""The node, service and ID of revoked instances. An empty node or service matches any."""


def _revoked_instances(view: View) -> _Revoked:
    rows = view.typed(Revocation)
    on_all_nodes = [("", row.service, row.value) for row in rows if row.kind == "instance"]
    on_one_node = [(row.node, "", row.service_id) for row in rows if row.node]
    return frozenset(on_all_nodes + on_one_node)


def _is_revoked(item: Endpoint, revoked: _Revoked) -> bool:
    id = item.service_id
    return not revoked.isdisjoint((("", item.service, id), ("", "", id), (item.node, "", id)))


def _routes_of(service: str, view: View, subsets: Subsets, revoked: _Revoked) -> dict[str, Route]:
    """Return the routes to each instance of a service, to the whole service, and to its subsets.

    On service and subset routes, the gateway picks the instance for an Envoy.
    """
    routes = {}
    for endpoint in endpoints_in(view):
        proxy = endpoint.gateway or endpoint.service
        routes[instance_route(endpoint.node, proxy, endpoint.service_id)] = _route(proxy, [endpoint])
    for subset_filter, only_passing in (("", False), *subsets):
        target = Target("", service, filter=subset_filter, only_passing=only_passing)
        with suppress(BadFilter):  # the diagnosis of the caller's cluster reports it
            route = _route(service, _choices(view, target, revoked))
            routes[service_route(service, subset_filter, only_passing=only_passing)] = route
    return routes


def _choices(view: View, target: Target, revoked: _Revoked) -> list[Endpoint]:
    """Return the healthy instances of a target, or else its last resorts, or else those that fail a check.

    The caller's agent decides about the last kind: if it may not use them, it does not give its Envoy this gateway.
    """
    for uses_failing in (False, True):
        endpoints = endpoints_in(view, target, uses_failing=uses_failing)
        usable = [item for item in endpoints if item.in_service and not _is_revoked(item, revoked)]
        if usable:
            return [item for item in usable if item.healthy] or usable
    return []


def _route(service: str, endpoints: Iterable[Endpoint]) -> Route:
    return Route(service, tuple((endpoint.address, endpoint.port) for endpoint in endpoints))
