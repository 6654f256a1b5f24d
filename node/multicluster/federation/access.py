"""Authorizes calls from other datacenters. They have no node identity, so only their ACL token is checked."""

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from node.backend.acl.agent_calls import COORDINATES, EVENTS, event_name, list_permission
from node.backend.acl.permissions import Permission
from node.backend.acl.queries import Unfiltered, query_spec
from node.backend.acl.readable import Rule
from node.backend.acl.reading import FilteredBackend, Reader
from node.backend.acl.secret_keys import query_secret_permissions
from node.backend.acl.tokens import Principal, lookup_key
from node.backend.interface import QueryResult, ReadMode
from node.backend.protocol.declarations import Callers, Reveals, Spec
from node.backend.protocol.wire import QueryRequest
from node.errors import Refused
from node.multicluster.links.local_cluster import LocalCluster
from raftstate.acl import ALLOW_ALL, READ
from raftstate.acl.templates import MANAGEMENT_RULES
from raftstate.model.rows.acl import Grants
from raftstate.model.rows.kv import KVEntry


class RemoteAccess:
    """Authorizes remote reads and operator RPCs. `RpcAuthorizer` authorizes writes, as it does for client agents."""

    def __init__(self, local: LocalCluster) -> None:
        self._backend = local.backend
        self._tokens = local.tokens
        self._key_list_policy = local.config.acl_key_list_policy

    async def _reader(self, token: str, guest: Principal | None = None) -> Reader:
        return Reader(await self._resolve(token, guest), partial(self._resolve, token, guest))

    async def _resolve(self, token: str, guest: Principal | None) -> Principal:
        assert self._tokens is not None
        if guest is not None and not await self._tokens.is_known(lookup_key(token)):
            return guest
        return await self._tokens.resolve(token)

    async def operate(self, token: str, spec: Spec) -> None:
        """Apply the checks for a remote operator RPC that go beyond those for client agents. Raises Refused (403)."""
        if spec.callers < Callers.DATACENTERS:
            raise Refused(f"{spec.name} cannot be called from another datacenter", http_status=403)
        if self._tokens is None or spec.reveals is Reveals.NOTHING:
            return
        reader = await self._reader(token)
        if spec.reveals is Reveals.CATALOG:
            _require_catalog(reader)
        else:
            reader.require(Permission("operator", READ))

    def principal_now(self, token: str) -> Principal | None:
        """Return a token's principal, which stays the same object until its permissions change."""
        return None if self._tokens is None else self._tokens.resolve_nowait(lookup_key(token))

    async def query(self, request: QueryRequest, mode: ReadMode, guest: Principal | None = None) -> QueryResult:
        """Return the part of a query's result that the request's token may read. Raises Refused (403).

        ``guest`` applies if this datacenter does not know the token.
        """
        name = request.name
        params = request.params
        token = request.token or ""
        spec = query_spec(name)
        if spec.callers < Callers.DATACENTERS:
            raise Refused(f"{name} cannot be read from another datacenter", http_status=403)
        if name == "acl.resolve" and params.get("secret_hash") == lookup_key(token):
            result = await self._backend.query(name, params, mode=mode)
            principal = self.principal_now(token)
            if result.raw is None and principal is not None and principal.authorizer is ALLOW_ALL:
                # This server's acl_token_file is valid without a stored token, for example on a new secondary.
                return result.with_value(Grants("", rules=(MANAGEMENT_RULES,)), filtered=False)
            if result.raw is None and guest is not None:
                return result.with_value(guest.grants, filtered=False)
            return result
        if self._tokens is not None and spec.rule is not Unfiltered.NO_TOKEN:
            reader = await self._reader(token, guest)
            if self._key_list_policy and (permission := list_permission(name, params)):
                reader.require(permission)
            for permission in query_secret_permissions(name, params):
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
    rule = query_spec(name).rule
    if principal.authorizer.allows_everything or rule is Unfiltered.ANY_TOKEN:
        return True
    if name == "acl.token" and params == {"accessor_id": principal.accessor_id}:
        return True
    if isinstance(rule, Rule):
        return False
    if rule is Unfiltered.CATALOG:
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
