"""The stored rows on which a write's permissions depend."""

from collections.abc import Awaitable, Callable
from typing import Any, override

import msgspec

from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE
from raftstate.model.values.name_case import name_key
lazy from raftstate.state.store import Store

RunQuery = Callable[[str, dict[str, Any]], Awaitable[Any]]
"""(query, params) -> the result as built-in types."""


class StoredRows:
    """Finds rows with queries, which return a node's instances or checks as a whole.

    A node's name must match exactly, except in `check` and `spelling_of_node`.
    """

    def __init__(self, run_query: RunQuery) -> None:
        self.query = run_query

    async def node(self, node: str) -> Node | None:
        """Return a node."""
        found = await self._with_instances(node)
        return msgspec.convert(found["Node"], Node) if found else None

    async def instance(self, node: str, id: str) -> ServiceInstance | None:
        """Return one of a node's instances."""
        found = await self._with_instances(node)
        return msgspec.convert(found["Services"].get(id), ServiceInstance | None) if found else None

    async def has_service(self, node: str, service: str) -> bool:
        """Whether a node has an instance of a service."""
        found = await self._with_instances(node)
        return bool(found) and any(row["Service"] == service for row in found["Services"].values())

    async def check(self, node: str, id: str) -> Check | None:
        """Return one of a node's checks."""
        rows = await self.query("health.node", {"node": node})
        return next((msgspec.convert(row, Check) for row in rows if row["CheckID"] == id), None)

    async def node_of_session(self, id: str) -> str | None:
        """Return the node to which a session belongs."""
        rows = await self.query("session.info", {"id": id})
        return str(rows[0]["Node"]) if rows else None

    async def spelling_of_node(self, node: str) -> str:
        """See `Spellings.find`."""
        found = await self.query("catalog.node", {"node": node})
        return str(found["Node"]["Node"]) if found else node

    async def spellings_of_service(self, service: str) -> set[str]:
        """Return the spellings under which a service has instances."""
        rows = await self.query("catalog.service", {"service": service})
        return {row["ServiceName"] for row in rows if name_key(row["ServiceName"]) == name_key(service)}

    async def ignores_case(self) -> bool:
        """Whether a write may change what is stored under another spelling."""
        return NAMES_IGNORE_CASE.name in await self.query("config.new_defaults", {})

    async def _with_instances(self, node: str) -> Any:
        found = await self.query("catalog.node", {"node": node})
        return found if found and found["Node"]["Node"] == node else None


class LocalRows(StoredRows):
    """Finds rows in a server's own tables, at a cost that does not grow with their node."""

    def __init__(self, run_query: RunQuery, store: Callable[[], Store]) -> None:
        super().__init__(run_query)
        self._store = store

    @override
    async def node(self, node: str) -> Node | None:
        return self._store().nodes.rows.get(node)

    @override
    async def instance(self, node: str, id: str) -> ServiceInstance | None:
        return self._store().services.rows.get((node, id))

    @override
    async def has_service(self, node: str, service: str) -> bool:
        services = self._store().services
        on_node = services.by_node.get(node, {})
        return not on_node.keys().isdisjoint(services.by_name.get(service, {}).keys())  # it reads the smaller one

    @override
    async def check(self, node: str, id: str) -> Check | None:
        store = self._store()
        return store.checks.rows.get((store.nodes.spellings.find(node), id))

    @override
    async def spelling_of_node(self, node: str) -> str:
        return self._store().nodes.spellings.find(node)

    @override
    async def spellings_of_service(self, service: str) -> set[str]:
        table = self._store().services
        return {name for name in table.spellings.of(service) if name in table.by_name}

    @override
    async def node_of_session(self, id: str) -> str | None:
        session = self._store().sessions.rows.get(id)
        return None if session is None else session.node
