"""Runs a prepared query on a server: first in this datacenter, then in its failover targets."""

import asyncio
import logging
from functools import partial

from msgspec.structs import replace

from node.backend.acl.readable import can_read_imports
from node.backend.acl.reading import FilteredBackend, Reader
from node.backend.acl.tokens import TokenResolver, using_token
from node.backend.interface import Backend, ReadMode, Reads
from node.backend.protocol import wire
from node.backend.protocol.operator_rpcs import ExecuteQuery
from node.backend.selection.failover import Execution, failover_order
from node.backend.selection.prepared_queries import NOT_FOUND, instances, matches_query, resolve_query
from node.config.settings import ClusterConfig
from node.errors import NodeError, Refused
from node.multicluster.federation.api import UP, links
from node.server.backend.token_secrets import TokenSecrets
from raftstate.model.rows.cluster_keys import query_secret_name
from raftstate.model.rows.prepared_query import PreparedQuery, ServiceQuery
from raftstate.model.values.clusters import describe_cluster, peer_of
lazy from node.multicluster.consul_fallback.client import ConsulFallback

log = logging.getLogger("lictor.federation")

TARGET_TIMEOUT_S = 2.0
"""How long to wait for a datacenter before trying the next. DNS clients usually wait for 5 s."""


class QueryExecutor:
    """A server's handler of `ExecuteQuery`."""

    def __init__(
        self, config: ClusterConfig, backend: Backend, tokens: TokenResolver | None, secrets: TokenSecrets
    ) -> None:
        self._config = config
        self._backend = backend
        self._tokens = tokens
        self._secrets = secrets
        self._fallback: ConsulFallback | None = None

    async def close(self) -> None:
        """Close the connections to the Consul fallback."""
        if self._fallback is not None:
            await self._fallback.close()

    async def execute(self, request: ExecuteQuery) -> Execution:
        """Run the query with its own token, or else the caller's. Raises Refused."""
        mode = wire.read_mode(request.mode)
        query = await resolve_query(self._backend, request.name, mode)
        service = replace(query.service, connect=query.service.connect or request.connect)
        token = self._own_token(query) or request.token
        backend: Reads = self._backend
        filtered = False
        is_hidden = False
        if self._tokens is not None:
            caller = await self._reader(request.token)
            reader = await self._reader(token)
            readable, _ = await caller.filter_result("prepared_query.list", {}, [query])
            is_hidden = not readable and not reader.can_read("service", service.service)
            backend = FilteredBackend(backend, reader)
            filtered = not reader.can_read_all("service", "node")
        rows, _ = await instances(backend, service, mode)
        local = Execution(rows, self._config.datacenter, filtered=filtered)
        found = local if rows else await self._fail_over(local, service, token, mode)
        if is_hidden and not found.instances:  # the token's policies may apply only in a failover target
            raise Refused(NOT_FOUND, http_status=404)
        return found

    async def _reader(self, token: str) -> Reader:
        assert self._tokens is not None
        return Reader(await self._tokens.resolve(token), partial(self._tokens.resolve, token))

    def _own_token(self, query: PreparedQuery) -> str:
        try:
            return self._secrets.decrypt(query_secret_name(query.id), query.sealed_token) if query.token_hash else ""
        except ValueError:
            raise NodeError("the query's token cannot be decrypted with this cluster's key: set it again") from None

    async def _fail_over(self, local: Execution, query: ServiceQuery, token: str, mode: ReadMode) -> Execution:
        """Return the instances of the first target that has any. Stale results are used only as a last resort."""
        nearest, in_consul = await self._other_datacenters()
        targets = failover_order(query.failover, nearest)
        empty = local
        stale = None
        for count, datacenter in enumerate(targets, 1):
            read = self._read_consul if datacenter in in_consul else self._read_linked
            try:
                async with asyncio.timeout(TARGET_TIMEOUT_S):
                    found = replace(await read(datacenter, query, token, mode), filtered=local.filtered)
            except (NodeError, TimeoutError) as error:
                log.info(
                    "prepared query: skipping %s: %s", describe_cluster(datacenter), str(error) or "it timed out"
                )
                continue
            if not found.outage_ms:
                if found.instances:
                    return replace(found, failovers=count)
                empty = found
            elif found.instances and stale is None:
                stale = found
        return replace(stale or empty, failovers=len(targets))

    async def _other_datacenters(self) -> tuple[list[str], list[str]]:
        """Return all other datacenters, nearest first and unreachable last, and those of them that run Consul."""
        linked = await links(self._backend)
        in_consul: list[str] = []
        if self._config.consul_fallback.address:
            known = {link["Datacenter"].lower() for link in linked}
            in_consul = [name for name in await self._consul().datacenters() if name.lower() not in known]
        up = [link["Datacenter"] for link in linked if link["State"] == UP]
        return [*up, *in_consul, *(link["Datacenter"] for link in linked if link["State"] != UP)], in_consul

    async def _read_linked(self, datacenter: str, query: ServiceQuery, token: str, mode: ReadMode) -> Execution:
        if peer := peer_of(datacenter):
            return await self._read_peer(peer, query, token, mode)
        with using_token(token):
            rows, result = await instances(self._backend.at(datacenter), query, mode)
        return Execution(rows, datacenter, outage_ms=0 if result.known_leader else max(result.last_contact_ms, 1))

    async def _read_peer(self, peer: str, query: ServiceQuery, token: str, mode: ReadMode) -> Execution:
        if self._tokens is not None and not can_read_imports((await self._tokens.resolve(token)).authorizer):
            return Execution([], "", peer=peer)
        rows, result = await instances(self._backend.peer(peer), query, mode if mode == "consistent" else "stale")
        return Execution(rows, "", outage_ms=0 if result.known_leader else max(result.last_contact_ms, 1), peer=peer)

    async def _read_consul(self, datacenter: str, query: ServiceQuery, token: str, mode: ReadMode) -> Execution:
        kind = "connect" if query.connect else "service"
        rows = await self._consul().instances(datacenter, query.service, token, kind=kind, mode=mode)
        return Execution([row for row in rows if matches_query(row, query)], datacenter)

    def _consul(self) -> ConsulFallback:
        if self._fallback is None:
            config = self._config
            self._fallback = ConsulFallback(config.consul_fallback, config.datacenter, acl_enabled=config.acl_enabled)
        return self._fallback
