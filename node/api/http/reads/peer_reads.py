"""``?peer=``: catalog and health reads of what a peer exports to this cluster."""

from collections.abc import Mapping
from typing import Any

import msgspec
from aiohttp import web

from node.api.http.requests.errors import BadRequest
from node.backend.interface import Backend, QueryResult, ReadMode
from node.errors import BadRequest as UnknownQuery
from node.errors import NoPath
from raftstate.model.rows.peering import Peering

PATHS = ("/v1/catalog/service", "/v1/catalog/connect/", "/v1/catalog/node", "/v1/health/")
_CHECK_PATHS = ("/v1/health/node/", "/v1/health/checks/", "/v1/health/state/")
_EMPTY: dict[str, Any] = {"catalog.services": {}, "catalog.node": None}


def check_peer_request(request: web.Request, datacenter: str) -> None:
    """Raise BadRequest unless the request can be served from a peer. ``datacenter``: this agent's own."""
    path = request.path
    query = request.query
    if request.method != "GET" or not path.startswith(PATHS):
        raise BadRequest('Invalid query parameter: "peer" applies only to reading the catalog and health')
    if query.get("dc", "").lower() not in ("", datacenter.lower()):
        raise BadRequest('Invalid query parameter: "peer" cannot be combined with another "dc": ask an agent there')
    if path == "/v1/catalog/services" and query.keys() & {"filter", "node-meta"}:
        raise BadRequest('Invalid query parameter: a "peer"\'s services cannot be filtered: filter their instances')
    if path.startswith(_CHECK_PATHS) and "node-meta" in query:
        raise BadRequest('Invalid query parameter: a "peer"\'s checks cannot be filtered by "node-meta"')


def empty_result(name: str, *, filtered: bool = False) -> QueryResult:
    """Return a result without rows."""
    return QueryResult(1, True, 0, _EMPTY.get(name, []), filtered=filtered)


class PeerReads:
    """A peer's backend, with Consul's behavior for a peer that does not exist: it exports nothing."""

    def __init__(self, home: Backend, peer: str) -> None:
        self._home = home
        self._peer = peer.lower()
        self._backend = home.peer(peer)

    async def _peering(self) -> tuple[bool, int]:
        """Return whether the peering is established, and the index of the peerings."""
        try:
            result = await self._home.query("peering.get", {"name": self._peer}, mode="stale")
        except UnknownQuery:
            return False, 0  # the servers run a release without peering
        return result.raw is not None and msgspec.convert(result.raw, Peering).is_established, result.index

    def query_now(self, name: str, params: Mapping[str, Any]) -> QueryResult | None:
        """See Backend.query_now."""
        return self._backend.query_now(name, params)

    async def query(
        self, name: str, params: Mapping[str, Any], mode: ReadMode, min_index: int = 0, wait_s: float = 0.0
    ) -> QueryResult:
        """See Reads.query. Only a consistent read waits for the peer; others are served from a shared watch."""
        mode = mode if mode == "consistent" else "stale"
        for remaining_s in (wait_s, 0.0):
            try:
                return await self._backend.query(
                    name,
                    params,
                    mode=mode,
                    min_index=min_index,
                    wait_s=remaining_s,
                )
            except NoPath as error:
                if error.reason != NoPath.UNKNOWN:
                    raise
            except UnknownQuery:
                if (await self._peering())[0]:
                    raise
            if min_index != 1 or not remaining_s:
                break
            await self.wait_for_change(name, params, min_index, remaining_s)
        result = empty_result(name)
        result.applied_index = min_index  # the index has gone back, which ends a blocking query
        return result

    async def wait_for_change(self, name: str, params: Mapping[str, Any], min_index: int, wait_s: float) -> None:
        """See Reads.wait_for_change. If there is no such peer, this waits for the peerings to change."""
        try:
            await self._backend.wait_for_change(name, params, min_index, wait_s)
        except NoPath as error:
            if error.reason != NoPath.UNKNOWN:
                raise
            is_established, index = await self._peering()
            if min_index == 1 and not is_established:
                query = ("peering.get", {"name": self._peer}) if index else ("catalog.datacenters", {})
                await self._home.wait_for_change(*query, index or 2**62, wait_s)
