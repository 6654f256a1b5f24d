"""The cluster's state as one token may read it: a backend that applies ACL filtering before any other processing.

Callers cannot infer what is hidden, because later steps, such as filter expressions, sorting and counting, see only
the visible rows.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import msgspec

from node.backend.acl.permissions import Permission, denial_message, first_missing
from node.backend.acl.queries import query_spec
from node.backend.acl.readable import Rule
from node.backend.acl.tokens import Principal
from node.backend.fairness.pages import PagedRows
from node.backend.fairness.scheduler import batches, pause
from node.backend.interface import Contact, QueryResult, ReadMode, Reads
from node.backend.new_defaults import as_looked_up
from node.backend.protocol.declarations import spec_of
from node.backend.service_rules import entry_rows
from node.errors import Refused
from raftstate.acl import DENY_ALL, READ, WRITE
from raftstate.entries import BadEntry, compile_plan
from raftstate.model.proxy.plan import Plan
from raftstate.model.rows.catalog import Node
from raftstate.model.rows.kv import group_keys
from raftstate.state.dependencies import DEPENDS_ON


class Reader:
    """The permissions of a request's token. They are looked up again after each wait."""

    def __init__(self, principal: Principal, resolve: Callable[[], Awaitable[Principal]]) -> None:
        self.principal = principal
        self._resolve = resolve

    async def refresh(self) -> None:
        """Look the token up again. Raises Refused if it no longer exists."""
        self.principal = await self._resolve()

    def can_read(self, resource: str, name: str) -> bool:
        """Whether the token may read a resource."""
        return self.principal.authorizer.allows(resource, name, READ)

    def can_read_all(self, *resources: str) -> bool:
        """Whether the token may read everything of these kinds."""
        return all(self.principal.authorizer.allows_all(resource, READ) for resource in resources)

    def require(self, permission: Permission) -> None:
        """Raise Refused (403) if the token lacks a permission."""
        if missing := first_missing(self.principal, (permission,)):
            raise Refused(denial_message(self.principal, missing), http_status=403)

    def can_read_result(self, name: str, params: Mapping[str, Any]) -> bool:
        """Whether the token may read every result of a query. Raises Refused if it may not run the query."""
        rule = query_spec(name).rule
        if not isinstance(rule, Rule):
            raise Refused(
                f"Permission denied: no ACL rule is defined for reading {name}: please report this bug",
                http_status=403,
            )
        if rule.permission is not None:
            self.require(rule.permission)
        return rule.allows_all_results(self.principal.authorizer, params)

    async def filter_result(self, name: str, params: Mapping[str, Any], value: Any) -> tuple[Any, bool]:
        """Return the part of a query's value that the token may read, and whether anything was removed.

        Raises Refused.
        """
        if self.can_read_result(name, params) or value is None:
            return value, False
        token = self.principal.authorizer
        rule = query_spec(name).rule
        assert isinstance(rule, Rule)
        if rule.value is not None:
            visible = rule.value(token, params, value)
            return visible, visible != value
        assert rule.rows is not None
        if not isinstance(value, list | tuple):
            return (value, False) if rule.rows(token, params)(value) else (None, True)
        if rule.unlisted is not None:
            unlisted = rule.unlisted(token)
            value = [row for row in value if not unlisted(row)]
        rows = await rule.visible_rows(token, params, value)
        return rows, len(rows) < len(value)


async def _unprivileged() -> Principal:
    return Principal("", DENY_ALL)


UNPRIVILEGED = Reader(Principal("", DENY_ALL), _unprivileged)
"""A reader without permissions, which sees only public data."""


async def _group_keys(keys: Sequence[str], prefix: str, separator: str) -> list[str]:
    names: list[str] = []
    async for batch in batches(keys):
        grouped = group_keys(batch, prefix, separator)
        names += grouped[1:] if names[-1:] == grouped[:1] else grouped
    return names


class FilteredBackend:
    """`node.backend.interface.Reads` for a token."""

    def __init__(self, backend: Reads, reader: Reader) -> None:
        self._backend = backend
        self._reader = reader

    async def query(
        self,
        name: str,
        params: Mapping[str, Any] | None = None,
        *,
        mode: ReadMode = "default",
        min_index: int = 0,
        wait_s: float = 0.0,
    ) -> QueryResult:
        """See Reads.query. ``filtered`` ignores row selectors such as tags, so it cannot reveal hidden rows."""
        params = params or {}
        if self._reader.can_read_result(name, params):
            result = await self._backend.query(name, params, mode=mode, min_index=min_index, wait_s=wait_s)
            if not (wait_s or isinstance(result.raw, PagedRows)):
                return result
            await self._reader.refresh()
            if self._reader.can_read_result(name, params):
                return result
            wait_s = 0.0  # the token lost permissions during the wait
        backend_params = {key: value for key, value in params.items() if key not in query_spec(name).after_filtering}
        result = await self._backend.query(name, backend_params, mode=mode, min_index=min_index, wait_s=wait_s)
        if wait_s or isinstance(result.raw, PagedRows):
            await self._reader.refresh()
        if name == "discovery.chain":
            own_params = {key: value for key, value in params.items() if key != DEPENDS_ON}
            return result.with_value(await self._plan(mode, **own_params), filtered=False)
        value, filtered = await self._reader.filter_result(name, params, result.raw)
        if "tags" in params and not filtered:
            params_without_tags = {key: value for key, value in params.items() if key != "tags"}
            _, filtered = await self._reader.filter_result(
                name, params_without_tags, (await self._backend.query(name, params_without_tags, mode=mode)).raw
            )
        if separator := params.get("separator"):
            value = await _group_keys(value, str(params.get("prefix", "")), str(separator))
        if node_meta := params.get("node_meta"):
            value = await self._with_meta(name, value, node_meta, mode)
        return result.with_value(value, filtered=filtered)

    async def _with_meta(self, name: str, value: Any, node_meta: Mapping[str, str], mode: ReadMode) -> Any:
        """Return the nodes with this metadata, or the services on those nodes with their tags."""
        nodes = value if name == "catalog.nodes" else (await self.query("catalog.nodes", mode=mode)).raw
        matching = [row for row in msgspec.convert(nodes, list[Node]) if node_meta.items() <= row.meta.items()]
        if name == "catalog.nodes":
            return matching
        tags_by_service: dict[str, set[str]] = {}
        for node in matching:
            await pause()
            existing = (await self.query("catalog.node", {"node": node.node}, mode=mode)).value
            for row in existing["Services"].values() if existing else ():
                tags_by_service.setdefault(row["Service"], set()).update(row["Tags"])
        return {service: sorted(tags_by_service[service]) for service in sorted(tags_by_service)}

    async def _plan(
        self, mode: ReadMode, service: str, datacenter: str = "", cluster: str = "", port: str = ""
    ) -> Plan:
        """Return a service's routing plan, compiled only from the entries that the token may read."""
        rows = (await entry_rows(self, [service], mode)).value
        entries = await as_looked_up(self, {(row.pop("Kind"), row.pop("Name")): row for row in map(dict, rows)})
        try:
            return compile_plan(
                service, lambda kind, name: entries.get((kind, name)), datacenter, cluster=cluster, port=port
            )
        except BadEntry as error:
            return Plan(service, default=False, error=str(error))

    async def wait_for_change(self, name: str, params: Mapping[str, Any], min_index: int, wait_s: float) -> None:
        """See Reads.wait_for_change."""
        await self._backend.wait_for_change(name, params, min_index, wait_s)
        await self._reader.refresh()

    def contact(self) -> Contact:
        """See Reads.contact."""
        return self._backend.contact()

    async def operator(self, rpc_name: str, params: Mapping[str, Any] | None = None) -> Any:
        """See Reads.operator.

        An RPC that reveals data needs the operator permission, unless its endpoint overrides that requirement.
        """
        if not spec_of(rpc_name, params or {}).for_any_request:
            self._reader.require(Permission("operator", WRITE))
        return await self._backend.operator(rpc_name, params)
