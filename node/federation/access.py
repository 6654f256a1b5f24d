"""Authorizes calls from other datacenters. They have no node identity, so only their ACL token is checked."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from node.access.agent_calls import COORDINATES, EVENTS, event_name, list_permission
from node.access.permissions import Permission
from node.access.readable import rule_of
from node.access.reading import FilteredBackend, Reader
from node.access.tokens import Principal, lookup_key
from node.backend import QueryResult, ReadMode
from node.errors import Refused
from node.links.local_cluster import LocalCluster
from node.protocol import operator_rpcs as rpcs
from node.protocol import reports as mesh
from node.protocol.external_rpcs import AGENT_RPCS, ListExternal
from node.protocol.replication_rpcs import GetReplicationStatus
from node.protocol.wire import OPERATOR_RPCS_SERVERS_ONLY, QUERIES_SERVERS_ONLY, QueryRequest
from raftstate.acl import ALLOW_ALL, READ
from raftstate.acl.templates import MANAGEMENT_RULES
from raftstate.model.acl import Grants
from raftstate.model.kv import KVEntry

NODE_RPCS = frozenset({
    mesh.REPORT, mesh.CALLS, mesh.PROBE_RESULTS, rpcs.OpenKeys.rpc_name, rpcs.ShareLimits.rpc_name,
    rpcs.Block.rpc_name, *AGENT_RPCS, *OPERATOR_RPCS_SERVERS_ONLY,
})  # fmt: skip
"""Operator RPCs in which a node acts for itself, so no other datacenter may use them."""
SELF_CHECKING_RPCS = frozenset(kind.rpc_name for kind in (
    rpcs.LeaderAddress, rpcs.PeerAddresses, rpcs.GetKnownServers, rpcs.RaiseFeatureLevel, rpcs.WriteAcl,
    rpcs.OpenSecrets, rpcs.WriteBatch, rpcs.SealKey, rpcs.Login, rpcs.Logout, rpcs.LoginUrl, rpcs.LoginCallback,
    GetReplicationStatus, rpcs.ExecuteQuery,
)) | {mesh.TAP}  # fmt: skip
"""Operator RPCs that are public, or check the token themselves."""
CATALOG_RPCS = frozenset({mesh.TRAFFIC, mesh.ROUTES, mesh.HISTORY, mesh.PROBE, ListExternal.rpc_name})
"""Operator RPCs whose results name any service or node. A local agent filters them; the servers cannot."""
PUBLIC_QUERIES = frozenset({"acl.bootstrap", "prepared_query.resolve"})
"""As in Consul, anyone who knows a prepared query's name or ID may execute it."""
MESH_QUERIES = frozenset({"link.trust", "link.instances", "mesh_gateway.list"})
"""What the proxies of a federated datacenter need for their calls. As locally, agents need no token to read it."""
CATALOG_QUERIES = frozenset({
    "catalog.node_name", "catalog.node_rows", "catalog.services_by_port", "catalog.services_by_address",
    "connect.linked_trust", "gateway.plan", "gateway.trust",
})  # fmt: skip
"""Like `CATALOG_RPCS`: queries that have no filtering rule."""


class RemoteAccess:
    """Authorizes remote reads and operator RPCs. `RpcAuthorizer` authorizes writes, as it does for client agents."""

    def __init__(self, local: LocalCluster) -> None:
        self._backend, self._tokens = local.backend, local.tokens
        self._key_list_policy = local.config.acl_key_list_policy

    async def _reader(self, token: str) -> Reader:
        assert self._tokens is not None
        return Reader(await self._tokens.resolve(token), partial(self._tokens.resolve, token))

    async def operate(self, token: str, rpc_name: str) -> None:
        """Apply the extra checks for a remote operator RPC, on top of those for client agents. Raises Refused
        (403)."""
        if rpc_name in NODE_RPCS:
            raise Refused(f"{rpc_name} cannot be called from another datacenter", http_status=403)
        if self._tokens is None or rpc_name in SELF_CHECKING_RPCS:
            return
        reader = await self._reader(token)
        if rpc_name in CATALOG_RPCS:
            _require_catalog(reader)
        else:
            reader.require(Permission("operator", READ))

    def principal_now(self, token: str) -> Principal | None:
        """Return a token's principal, which stays the same object until its permissions change."""
        return None if self._tokens is None else self._tokens.resolve_nowait(lookup_key(token))

    async def query(self, request: QueryRequest, mode: ReadMode) -> QueryResult:
        """Return the part of a query's result that the request's token may read. Raises Refused (403)."""
        name, params, token = request.name, request.params, request.token or ""
        if name in QUERIES_SERVERS_ONLY:
            raise Refused(f"{name} cannot be read from another datacenter", http_status=403)
        if name == "acl.resolve" and params.get("secret_hash") == lookup_key(token):
            result = await self._backend.query(name, params, mode=mode)
            principal = self.principal_now(token)
            if result.raw is None and principal is not None and principal.authorizer is ALLOW_ALL:
                # This server's acl_token_file is valid without a stored token, for example on a new secondary.
                return result.with_value(Grants("", rules=(MANAGEMENT_RULES,)), filtered=False)
            return result
        if self._tokens is not None and name not in MESH_QUERIES:
            reader = await self._reader(token)
            if self._key_list_policy and (permission := list_permission(name, params)):
                reader.require(permission)
            if name == "kv.list" and params.get("prefix") in (EVENTS, COORDINATES):
                return _readable_entries(reader, await self._backend.query(name, params, mode=mode))
            if name in ("acl.policies", "acl.roles") and not reader.can_read("acl", ""):
                return await self._own_grants(reader.principal, await self._backend.query(name, params, mode=mode))
            if not _may_read_unfiltered(reader, name, params):
                return await FilteredBackend(self._backend, reader).query(name, params, mode=mode)
        return await self._backend.query(name, params, mode=mode)

    async def _own_grants(self, principal: Principal, result: QueryResult) -> QueryResult:
        """Keep only the caller's own policies or roles, which ``/v1/acl/token/self`` shows to any token."""
        token = (await self._backend.query("acl.token", {"accessor_id": principal.accessor_id}, mode="stale")).value
        ids = {*token["Policies"], *token["Roles"]} if token else set()
        roles = (await self._backend.query("acl.roles", mode="stale")).value
        ids.update(*[role["Policies"] for role in roles if role["ID"] in ids])
        return result.with_value([row for row in result.value if row["ID"] in ids], filtered=False)


def _may_read_unfiltered(reader: Reader, name: str, params: Mapping[str, Any]) -> bool:
    """Whether a query's result needs no filtering. Raises Refused if the token may not run it."""
    principal = reader.principal
    if principal.authorizer.allows_everything or name in PUBLIC_QUERIES:
        return True
    if name == "acl.token" and params == {"accessor_id": principal.accessor_id}:
        return True
    if rule_of(name) is not None:
        return False
    if name in CATALOG_QUERIES:
        _require_catalog(reader)
    else:
        reader.require(Permission("acl", READ))
    return True


def _require_catalog(reader: Reader) -> None:
    if not reader.can_read_all("service", "node"):
        raise Refused(
            "Permission denied: from another datacenter, this request needs read access to all services and nodes",
            http_status=403,
        )


def _readable_entries(reader: Reader, result: QueryResult) -> QueryResult:
    """Filter the events or coordinates, which are stored as keys but have permissions of their own."""

    def is_readable(entry: KVEntry) -> bool:
        if entry.key.startswith(EVENTS):
            return reader.can_read("event", event_name(entry.value or b""))
        return reader.can_read("node", entry.key.removeprefix(COORDINATES))

    entries = msgspec.convert(result.raw or [], list[KVEntry])
    readable = list(filter(is_readable, entries))
    return result.with_value(readable, filtered=len(readable) < len(entries))
