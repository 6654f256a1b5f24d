"""The DNS data of other clusters: federated datacenters, those behind ``consul_fallback``, and peers.

The other datacenter filters its rows by this agent's DNS token. A federated datacenter is read through watches, so
names that were in use keep resolving while its link is down.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any, cast, override

from msgspec.structs import replace

from node.api.dns.directory import Directory
from node.api.dns.dual_stack import wan_tags
from node.api.dns.instances import Instances, remote_instances, tags_of
from node.api.dns.response_cache import always_stale, depend_on
from node.backend.acl.access_control import AccessControl
from node.backend.acl.readable import can_read_imports
from node.backend.acl.tokens import using_token
from node.backend.fairness.subtasks import subtask
from node.backend.interface import Backend, QueryResult
from node.backend.selection.failover import execute_on_server
from node.backend.selection.gateways import at_listeners, entries_of, gateways_to
from node.backend.selection.prepared_queries import instances, resolve_query, without_ignored_checks
from node.backend.selection.wan_addresses import translate_node
from node.config.agent_options import AgentOptions
from node.errors import NodeError, NoPath, Refused
from raftstate.model.proxy.transparent import TAGGED_ADDRESS, MeshService
from raftstate.model.rows.catalog import CRITICAL, KIND_INGRESS_GATEWAY, InstanceHealth, Node
from raftstate.model.values.name_case import name_key
lazy from node.multicluster.consul_fallback.client import ConsulFallback

MEMOS_MAX = 1024


class OtherDatacenters:
    """Finds the directory of another datacenter, and holds what all such directories share."""

    def __init__(
        self, backend: Backend, options: AgentOptions, access: AccessControl | None, fallback: ConsulFallback | None
    ) -> None:
        self._backend = backend
        self._options = options
        self._access = access
        self._fallback = fallback
        self.only_passing = False
        self.max_stale_s = float("inf")
        self._memos: dict[Any, tuple[Any, Any]] = {}

    async def directory(self, datacenter: str) -> Directory:
        """Return a datacenter's directory. Raises NoPath if it is unknown or unreachable."""
        directory = _FederatedDirectory(self, datacenter, self._backend.at(datacenter))
        try:
            await directory.read("catalog.services")
        except NoPath as error:
            if error.reason != NoPath.UNKNOWN or self._fallback is None:
                raise
            depend_on(always_stale)
            return _ConsulDirectory(self, await self._fallback.find(datacenter), self._fallback)
        return directory

    async def peer_directory(self, peer: str) -> Directory | None:
        """Return a peer's directory; None if there is no such peer, or the DNS token may not read imported services.

        Raises NoPath if the peer is unreachable.
        """
        if (access := self._access) is not None:
            token_hash = access.hash_for("", "dns")
            principal = await access.principal("", "dns")
            depend_on(lambda: access.hash_for("", "dns") == token_hash)
            depend_on(lambda: access.tokens.resolve_nowait(token_hash) is principal)
            if not can_read_imports(principal.authorizer):
                return None
        directory = _PeerDirectory(self, f"{peer}.peer", self._backend.peer(peer))
        try:
            await directory.read("catalog.services")
        except NoPath as error:
            if error.reason != NoPath.UNKNOWN:
                raise
            depend_on(always_stale)
            return None
        return directory

    @property
    def token(self) -> str:
        """The secret of the agent's DNS token."""
        return "" if self._access is None else self._access.agent_tokens.secret_for("dns")

    def memo[T](self, key: Any, result: QueryResult, compute: Callable[[], T]) -> T:
        """Return the result of ``compute``, which is called once for each version of a query's value."""
        cached = self._memos.get(key)
        if cached is None or cached[0] is not result.raw:
            if len(self._memos) >= MEMOS_MAX:
                self._memos.clear()
            cached = result.raw, compute()
            self._memos[key] = cached
        return cast(T, cached[1])

    async def usable(
        self, rows: Iterable[InstanceHealth], datacenter: str, tag: str = "", *, from_query: bool = False
    ) -> Instances:
        """Return the healthy instances with a tag. ``from_query``: a prepared query overrides ``only_passing``."""
        tagged = (row for row in rows if not tag or tag in map(str.lower, row.service.tags))
        translate = self._options.translates(datacenter)
        return await remote_instances(
            tagged, datacenter, translate=translate, only_passing=self.only_passing and not from_query
        )

    def translated(self, node: Node | None, datacenter: str) -> Node | None:
        """Return a node with the address at which this agent's clients reach it."""
        if node is None or not self._options.translates(datacenter):
            return node
        address = translate_node(node).address
        tags = wan_tags(node.tagged_addresses, node.address, address)
        return replace(node, address=address, tagged_addresses=tags)


class _FederatedDirectory:
    """See `Directory`."""

    def __init__(self, shared: OtherDatacenters, datacenter: str, backend: Backend) -> None:
        self._shared = shared
        self._datacenter = datacenter
        self._backend = backend

    async def read(self, query: str, params: Mapping[str, Any] = {}) -> QueryResult:
        """Read from a watch, and make the current reply depend on it. Raises NodeError."""
        shared = self._shared
        backend = self._backend
        token = self._shared.token
        with using_token(token):
            result = await backend.query(query, params, mode="stale")
        if result.last_contact_ms > shared.max_stale_s * 1000:
            raise NodeError(f"the data of datacenter {self._datacenter} is older than max_stale")

        def is_current() -> bool:
            with using_token(token):
                latest = backend.query_now(query, params) if shared.token == token else None
            return (
                latest is not None
                and latest.raw is result.raw
                and latest.last_contact_ms <= shared.max_stale_s * 1000
            )

        depend_on(is_current)
        return result

    async def service_name(self, name: str, *, in_mesh: bool = False) -> str | None:
        result = await self.read("catalog.services")
        key = self._datacenter, "services"
        names = self._shared.memo(key, result, lambda: {name_key(str(item)): str(item) for item in result.raw})
        if in_mesh and name not in names:
            return await self.mesh_name(name) or None
        return names.get(name)

    async def instances(self, service: str, tag: str, *, connect: bool) -> Instances:
        result = await self.read("health.connect" if connect else "health.service", {"service": service})
        shared = self._shared
        datacenter = self._datacenter
        key = datacenter, service, tag, connect, shared.only_passing

        def start() -> asyncio.Future[Instances]:
            return subtask(shared.usable(result.decode(list[InstanceHealth]), datacenter, tag))

        return await asyncio.shield(shared.memo(key, result, start))

    async def tags(self, service: str, *, connect: bool) -> frozenset[str]:
        result = await self.read("health.connect" if connect else "health.service", {"service": service})
        key = self._datacenter, service, "tags", connect

        def start() -> asyncio.Future[frozenset[str]]:
            return subtask(tags_of(result.decode(list[InstanceHealth])))

        return await asyncio.shield(self._shared.memo(key, result, start))

    async def mesh_name(self, service: str) -> str:
        result = await self.read("catalog.virtual_addresses")

        def by_key() -> dict[str, str]:
            return {row.key: row.name for row in result.decode(list[MeshService]) if row.had_sidecars}

        # A prepared query with its own token may return a service that the DNS token cannot see in the table.
        names = self._shared.memo((self._datacenter, "mesh"), result, by_key)
        return names.get(name_key(service)) or await self._mesh_name_in("link.instances", service)

    async def _mesh_name_in(self, query: str, service: str) -> str:
        for row in (await self.read(query, {"service": service})).decode(list[InstanceHealth]):
            item = row.service
            name = item.service if item.proxy is None else item.proxy.destination_service_name
            is_in_mesh = item.proxy is not None or item.connect_native or TAGGED_ADDRESS in item.tagged_addresses
            if is_in_mesh and name_key(name) == name_key(service):
                return name
        return ""

    async def gateways(self, service: str, kinds: tuple[str, ...]) -> Instances:
        depend_on(always_stale)
        with using_token(self._shared.token):
            entries = await entries_of(self._backend, "stale")
            gateways = await gateways_to(self._backend, self._datacenter, service, entries, kinds)
        rows: list[InstanceHealth] = []
        for name, ports in gateways.items():
            result = await self.read("health.service", {"service": name})
            rows += at_listeners(result.decode(list[InstanceHealth]), ports)
        return await self._shared.usable(rows, self._datacenter)

    async def run_prepared_query(self, name: str, client: str) -> tuple[Instances, str, str]:
        depend_on(always_stale)
        token = self._shared.token
        datacenter = self._datacenter
        with using_token(token):
            try:
                query = await resolve_query(self._backend, name, "stale")
                rows = [] if query.token_hash else (await instances(self._backend, query.service, "stale"))[0]
                if not rows and (query.token_hash or query.service.failover.is_set):
                    found = await execute_on_server(self._backend, name, token, "stale")
                    rows = found.instances
                    datacenter = found.dns_suffix
            except Refused as error:
                if error.http_status == 403:
                    raise
                return Instances(()), "", ""
        rows = [without_ignored_checks(row, query.service) for row in rows]
        return await self._shared.usable(rows, datacenter, from_query=True), query.service.service, query.dns_ttl

    async def node(self, name: str) -> Node | None:
        result = await self.read("catalog.nodes")
        key = self._datacenter, "nodes"
        nodes = self._shared.memo(key, result, lambda: {name_key(row.node): row for row in result.decode(list[Node])})
        return self._shared.translated(nodes.get(name), self._datacenter)


class _PeerDirectory(_FederatedDirectory):
    """See `Directory`. A peer exports neither its ingress gateways nor its prepared queries."""

    @override
    async def mesh_name(self, service: str) -> str:
        return await self._mesh_name_in("health.service", service)

    @override
    async def gateways(self, service: str, kinds: tuple[str, ...]) -> Instances:
        return Instances(())

    @override
    async def run_prepared_query(self, name: str, client: str) -> tuple[Instances, str, str]:
        return Instances(()), "", ""


class _ConsulDirectory:
    """See `Directory`. Each lookup is a request to the Consul agent."""

    def __init__(self, shared: OtherDatacenters, datacenter: str, consul: ConsulFallback) -> None:
        self._shared = shared
        self._datacenter = datacenter
        self._consul = consul

    async def service_name(self, name: str, *, in_mesh: bool = False) -> str | None:
        return name  # Consul's catalog ignores case

    async def mesh_name(self, service: str) -> str:
        return ""  # Consul's mesh is a different one

    async def instances(self, service: str, tag: str, *, connect: bool) -> Instances:
        return await self._instances("connect" if connect else "service", service, tag)

    async def tags(self, service: str, *, connect: bool) -> frozenset[str]:
        kind = "connect" if connect else "service"
        return await tags_of(await self._consul.instances(self._datacenter, service, self._shared.token, kind=kind))

    async def gateways(self, service: str, kinds: tuple[str, ...]) -> Instances:
        if KIND_INGRESS_GATEWAY not in kinds:
            return Instances(())
        return await self._instances("ingress", service, "")

    async def _instances(self, kind: str, service: str, tag: str) -> Instances:
        rows = await self._consul.instances(self._datacenter, service, self._shared.token, kind=kind)
        return await self._shared.usable(rows, self._datacenter, tag)

    async def run_prepared_query(self, name: str, client: str) -> tuple[Instances, str, str]:
        found = await self._consul.execute(self._datacenter, name, self._shared.token)
        if found is None:
            return Instances(()), "", ""
        # Consul selected these instances, so any critical check must be one that the query ignores.
        rows = (replace(row, checks=tuple(c for c in row.checks if c.status != CRITICAL)) for row in found.nodes)
        return await self._shared.usable(rows, found.datacenter, from_query=True), found.service, found.dns.ttl

    async def node(self, name: str) -> Node | None:
        node = await self._consul.node(self._datacenter, name, self._shared.token)
        return self._shared.translated(node, self._datacenter)
