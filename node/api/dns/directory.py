"""The service and node data for DNS, read from this node's views and filtered by ACLs."""

import json
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Protocol

import msgspec

from node.agent.proxy_config.cache.dns import DnsCache
from node.api.dns.instances import Instances, Target, remote_instances, target_of
from node.api.dns.response_cache import always_stale, depend_on
from node.backend.acl.access_control import AccessControl
from node.backend.fairness.scheduler import batches
from node.backend.interface import Backend, Reads
from node.backend.selection.failover import execute_on_server
from node.backend.selection.gateways import at_listeners, entries_of, gateways_to
from node.backend.selection.locality import location_of_node
from node.backend.selection.prepared_queries import (
    NOWHERE,
    backend_for,
    instances,
    location_near,
    resolve_query,
    without_ignored_checks,
)
from node.backend.state_reads.live_views import View, Views
from node.errors import NodeError, Refused
from proxy.telemetry.failing_targets import FailingTargets
from raftstate.acl import ALLOW_ALL, READ, Authorizer
from raftstate.model.proxy.observations import DNS_TOKEN_DENIED, NO_DNS_TOKEN
from raftstate.model.proxy.transparent import MeshService, named_virtual_address
from raftstate.model.rows.catalog import InstanceHealth, Node, ServiceInstance
from raftstate.model.rows.prepared_query import ServiceQuery
from raftstate.model.values.name_case import Spellings, name_key
from raftstate.model.values.pod_identity import IDENTITY_PREFIX
from raftstate.model.values.pods import SYNC_PREFIX

CLIENT_AUTHORIZER: ContextVar[Authorizer | None] = ContextVar("dns_client_authorizer", default=None)
"""The permissions of the current query's client, if it has presented an ACL token."""


class Directory(Protocol):
    """One datacenter's data for DNS; `ViewDirectory` documents the methods. They may raise NodeError."""

    async def service_name(self, name: str, *, in_mesh: bool = False) -> str | None: ...

    async def instances(self, service: str, tag: str, *, connect: bool) -> Instances: ...

    async def tags(self, service: str, *, connect: bool) -> frozenset[str]: ...

    async def mesh_name(self, service: str) -> str: ...

    async def gateways(self, service: str, kinds: tuple[str, ...]) -> Instances: ...

    async def run_prepared_query(self, name: str, client: str) -> tuple[Instances, str, str]: ...

    async def node(self, name: str) -> Node | None: ...


class ViewDirectory:
    """The directory of this node's datacenter. Views are created only for services that exist.

    Methods raise NodeError until the data has been loaded.
    """

    def __init__(
        self,
        backend: Backend,
        views: Views,
        cache: DnsCache,
        datacenter: str,
        local_node: Node,
        denied: FailingTargets,
        access: AccessControl | None = None,
    ) -> None:
        self._backend = backend
        self._views = views
        self._access = access
        self._cache = cache
        self._denied = denied
        self._datacenter = datacenter.lower()
        self._local_node = local_node
        self.only_passing = False
        """Whether instances in warning state are excluded."""
        self.translate_wan_addrs = False
        """Whether a prepared query that fails over returns WAN addresses."""
        self.max_stale_s = float("inf")
        self._location = location_of_node(local_node)

    async def _view(self, name: str, **params: str) -> View:
        """Return a view that has rows, and make the current reply depend on it."""
        cached = self._cache.use(name, params)
        view = await self._cache.newest(cached, self.max_stale_s)
        depend_on(cached.reuse)
        depend_on(view.unchanged_check())
        return view

    async def _authorizer(self) -> Authorizer:
        """Return the authorizer: allow-all without ACLs, otherwise the client's or the agent's DNS token's."""
        if self._access is None:
            return ALLOW_ALL
        if (authorizer := CLIENT_AUTHORIZER.get()) is not None:
            return authorizer
        access = self._access
        token_hash = self._access.hash_for("", "dns")
        principal = await self._cache.principal(access)
        depend_on(
            lambda: access.hash_for("", "dns") == token_hash and access.tokens.resolve_nowait(token_hash) is principal
        )
        return principal.authorizer

    def _record(self, kind: str, name: str, unreadable: tuple[str, str] | None = None) -> None:
        """Record a lookup of a service or node. ``unreadable``: the resource for which ACLs hide its answer."""
        target = f"{kind} {name}"
        if unreadable is None:
            self._denied.succeeded(target)  # also with a sidecar's own token, which it tries next
        elif self._access is not None and CLIENT_AUTHORIZER.get() is None:
            depend_on(always_stale)  # so that each one is counted
            reason = DNS_TOKEN_DENIED if self._access.agent_tokens.secret_for("dns") else NO_DNS_TOKEN
            rule = f'{unreadable[0]} {json.dumps(unreadable[1])} {{ policy = "read" }}'
            self._denied.failed(target, target, reason, time.time(), rule)

    def start(self) -> None:
        """Subscribe to the service names and the nodes."""
        self._services = self._views.acquire("catalog.service_names")
        self._nodes = self._views.acquire("catalog.nodes")

    def stop(self) -> None:
        """Cancel all subscriptions."""
        self._views.release(self._services)
        self._views.release(self._nodes)

    async def service_name(self, name: str, *, in_mesh: bool = False) -> str | None:
        """Return the registered spelling of a service name, matched case-insensitively.

        ``in_mesh``: also find a name that has proxies or routing entries, but no instance.
        """
        view = await self._view("catalog.service_names")
        spelling: str | None = name
        if name not in view.rows:  # the index is built again after each change of the list
            spelling = view.memo("by lower case", lambda: {name_key(str(key)): str(key) for key in view.rows}).get(
                name
            )
        if spelling is None and "_" in name and view.memo("has pods", lambda: _has_pods(view)):
            spelling = await self.mesh_name(name) or None  # the catalog does not list Kubernetes Services
        if spelling is None and in_mesh:
            row = (await self._view("catalog.virtual_addresses")).by_key(MeshService).get(name)
            spelling = None if row is None else row.name
        if spelling is None:
            return None
        authorizer = await self._authorizer()
        if authorizer.allows("service", spelling, READ):
            return spelling
        for other in view.memo("spellings", lambda: Spellings(view.rows)).of(spelling):
            if authorizer.allows("service", other, READ):
                return other
        self._record("service", spelling, ("service", spelling))
        return None

    async def instances(self, service: str, tag: str, *, connect: bool) -> Instances:
        """Return the usable instances of a service, or of its mesh proxies, optionally filtered by tag.

        They are sorted once per change, not once per query.
        """
        query = "health.connect" if connect else "health.service"
        view = await self._view(query, service=service)
        authorizer = await self._authorizer()
        visible = _visible_to(authorizer)
        key = "dns, passing" if self.only_passing else "dns"
        targets = await view.mapped_in_turns(key, self._target)

        def matching() -> dict[Any, Target]:
            return {
                key: target
                for key, target in targets.items()
                if target is not None and (not tag or tag in target.tags)
            }

        if visible is None:
            self._record("service", service)
            return view.memo((key, tag), lambda: Instances(matching().values()))
        found = matching()
        shown = Instances(target for key, target in found.items() if visible(view.rows[key]))
        hidden = _health(view.rows[next(iter(found))]) if found and not shown else None
        self._record("service", service, _unreadable(hidden, authorizer) if hidden else None)
        return shown

    async def tags(self, service: str, *, connect: bool) -> frozenset[str]:
        """Return the tags of all visible instances, whatever their health, in lower case."""
        view = await self._view("health.connect" if connect else "health.service", service=service)
        visible = _visible_to(await self._authorizer())
        by_row = await view.mapped_in_turns("dns tags", lambda _, row: _health(row).service.tags)

        def collect() -> frozenset[str]:
            shown = (tags for key, tags in by_row.items() if tags and (visible is None or visible(view.rows[key])))
            return frozenset(tag.lower() for tags in shown for tag in tags)

        return view.memo("all dns tags", collect) if visible is None else collect()

    async def virtual_address(self, service: str) -> str:
        """Return the virtual IPv4 address of a service, or of ``PORT.SERVICE``, in lower case; empty for none."""
        view = await self._view("catalog.virtual_addresses")
        authorizer = await self._authorizer()
        row, address = named_virtual_address(view.by_key(MeshService), service)
        if row is None:
            return ""
        is_allowed = authorizer.allows("service", row.service, READ)
        self._record("service", row.name, None if is_allowed else ("service", row.service))
        return address if is_allowed else ""

    async def mesh_name(self, service: str) -> str:
        """Return the registered spelling of a service that has or had sidecars; empty for any other."""
        view = await self._view("catalog.virtual_addresses")
        row = view.by_key(MeshService).get(name_key(service))
        return row.name if row is not None and row.had_sidecars else ""

    def _target(self, _: str, row: Any) -> Target | None:
        return target_of(_health(row), self._datacenter, self._location, only_passing=self.only_passing)

    async def gateways(self, service: str, kinds: tuple[str, ...]) -> Instances:
        """Return the usable instances of the gateways of these kinds that route to a service."""
        depend_on(always_stale)
        entries = await entries_of(self._backend)
        visible = _visible_to(await self._authorizer())
        targets = []
        gateways = await gateways_to(self._backend, self._local_node.datacenter, service, entries, kinds)
        for gateway, ports in gateways.items():
            result = await self._backend.query("health.service", {"service": gateway}, mode="stale")
            async for batch in batches(result.decode(list[InstanceHealth])):
                targets += [self._target("", row) for row in at_listeners(filter(visible, batch), ports)]
        return Instances(target for target in targets if target is not None)

    async def run_prepared_query(self, name: str, client: str) -> tuple[Instances, str, str]:
        """Run a prepared query for a client address; return the instances, the service, and the TTL.

        The TTL is a duration, or empty if the query sets none. A query that does not exist returns no instances.
        """
        depend_on(always_stale)
        try:
            query = await resolve_query(self._backend, name, "stale")
        except Refused:
            return Instances(()), "", ""
        service_query = query.service
        backend: Reads = self._backend
        if self._access is not None:
            backend, _ = await backend_for(backend, self._access, query, await self._access.principal("", "dns"))
        rows, _ = await instances(backend, service_query, "stale")
        if not rows and service_query.failover.is_set:
            return await self._fail_over(name, service_query), service_query.service, query.dns_ttl
        location = await location_near(backend, service_query.near, self._local_node, client) or NOWHERE
        targets = [
            target_of(without_ignored_checks(row, service_query), self._datacenter, location)
            async for batch in batches(rows)
            for row in batch
        ]
        return Instances(target for target in targets if target is not None), service_query.service, query.dns_ttl

    async def _fail_over(self, name: str, query: ServiceQuery) -> Instances:
        token = "" if self._access is None else self._access.agent_tokens.secret_for("dns")
        try:
            found = await execute_on_server(self._backend, name, token, "stale")
        except Refused as error:
            if error.http_status != 404:
                raise
            return Instances(())
        if found.outage_ms > self.max_stale_s * 1000:
            raise NodeError(f"the data of {found.dns_suffix} is older than max_stale")
        rows = (without_ignored_checks(row, query) for row in found.instances)
        return await remote_instances(
            rows, found.dns_suffix, translate=self.translate_wan_addrs and found.failovers > 0
        )

    async def node(self, name: str) -> Node | None:
        """Return a node by name, matched case-insensitively."""
        view = await self._view("catalog.nodes")
        row = view.memo("by name", lambda: _by_name(view)).get(name)
        if row is None:
            return None
        is_allowed = (await self._authorizer()).allows("node", row.node, READ)
        self._record("node", row.node, None if is_allowed else ("node", row.node))
        return row if is_allowed else None

    async def reverse_lookup(self, address: str) -> str:
        """Return ``NODE.node`` or ``SERVICE.service`` for the owner of an address; empty if it is unknown."""
        view = await self._view("catalog.nodes")
        authorizer = await self._authorizer()
        for node in view.memo("by address", lambda: _by_address(view)).get(address, ()):
            if authorizer.allows("node", node.node, READ):
                return f"{node.node}.node"
        depend_on(always_stale)
        result = await self._backend.query("catalog.services_by_address", {"address": address}, mode="stale")
        for row in result.decode(list[ServiceInstance]):
            if authorizer.allows("service", row.service, READ):
                return f"{row.service}.service"
        return ""


def _health(row: Any) -> InstanceHealth:
    return row if type(row) is InstanceHealth else msgspec.convert(row, InstanceHealth, from_attributes=False)


def _visible_to(authorizer: Authorizer) -> Callable[[Any], bool] | None:
    """Return a predicate for the instances that may be shown; None if all are visible."""
    if authorizer.allows_everything or (
        authorizer.allows_all("node", READ) and authorizer.allows_all("service", READ)
    ):
        return None

    def visible(row: Any) -> bool:
        health = _health(row)
        return authorizer.allows("node", health.node.node, READ) and authorizer.allows(
            "service", health.service.service, READ
        )

    return visible


def _unreadable(row: InstanceHealth, authorizer: Authorizer) -> tuple[str, str]:
    """Return the resource because of which an instance is hidden."""
    return (
        ("service", row.service.service)
        if authorizer.allows("node", row.node.node, READ)
        else ("node", row.node.node)
    )


def _by_name(view: View) -> dict[str, Node]:
    return {name_key(row.node): row for row in view.typed(Node)}


def _by_address(view: View) -> dict[str, list[Node]]:
    nodes: dict[str, list[Node]] = {}
    for row in view.typed(Node):
        nodes.setdefault(row.address, []).append(row)
    return nodes


def _has_pods(services: View) -> bool:
    return any(str(name).startswith((SYNC_PREFIX, IDENTITY_PREFIX)) for name in services.rows)
