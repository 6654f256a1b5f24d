"""Running prepared queries, for the HTTP API and for DNS: find the query, render it, and choose the instances."""

import random
from collections.abc import Mapping

from msgspec.structs import replace

from node.backend.acl.access_control import AccessControl
from node.backend.acl.reading import FilteredBackend, Reader
from node.backend.acl.tokens import Principal
from node.backend.fairness.scheduler import batches
from node.backend.interface import QueryResult, ReadMode, Reads
from node.backend.selection.locality import Location, distance, location_of_instance, location_of_node
from node.errors import Refused
from raftstate.model.rows.catalog import CRITICAL, PASSING, CatalogNode, InstanceHealth, Node
from raftstate.model.rows.prepared_query import PreparedQuery, ServiceQuery
from raftstate.model.rows.query_template import BadTemplate, render

AGENT = "_agent"
ADDRESS = "_ip"
"""The values of ``Near`` for the responding agent's node, and for the client's node."""
NOWHERE = Location("")
"""A location that is equally far from all instances."""
NOT_FOUND = "Query not found"


async def resolve_query(backend: Reads, name: str, mode: ReadMode) -> PreparedQuery:
    """Return the rendered query that matches an ID or name. Raises Refused."""
    result = await backend.query("prepared_query.resolve", {"name": name}, mode=mode)
    if result.raw is None:
        raise Refused(NOT_FOUND, http_status=404)
    query: PreparedQuery = result.decode(PreparedQuery)
    if not query.template.type:
        return query
    if query.id == name.lower():
        # Consul's message, including its typo.
        raise Refused("prepared query templates can only be resolved up by name, not by ID", http_status=500)
    try:
        return render(query, name)
    except BadTemplate as error:
        raise Refused(str(error), http_status=500) from None


async def instances(
    backend: Reads, query: ServiceQuery, mode: ReadMode, *, connect: bool = False
) -> tuple[list[InstanceHealth], QueryResult]:
    """Return the instances that match a query, unordered, and the query result that they come from."""
    name = "health.connect" if query.connect or connect else "health.service"
    result = await backend.query(name, {"service": query.service}, mode=mode)
    rows = result.decode(list[InstanceHealth])
    return [row async for batch in batches(rows) for row in batch if matches_query(row, query)], result


def matches_query(row: InstanceHealth, query: ServiceQuery) -> bool:
    """Whether an instance is healthy enough, and has the required tags and metadata."""
    tags = {tag.lower() for tag in row.service.tags}
    status = without_ignored_checks(row, query).status()
    return (
        status != CRITICAL
        and (status == PASSING or not query.only_passing)
        and _has_meta(row.node.meta, query.node_meta)
        and _has_meta(row.service.meta, query.service_meta)
        and all((tag[1:] not in tags) if tag[:1] == "!" else tag in tags for tag in map(str.lower, query.tags))
    )


def without_ignored_checks(row: InstanceHealth, query: ServiceQuery) -> InstanceHealth:
    """Return an instance without the checks that the query ignores."""
    if not query.ignore_check_ids:
        return row
    return replace(row, checks=tuple(check for check in row.checks if check.check_id not in query.ignore_check_ids))


def _has_meta(meta: Mapping[str, str], required: Mapping[str, str]) -> bool:
    return all(meta.get(key) == value for key, value in required.items())


async def backend_for(
    unfiltered: Reads, access: AccessControl, query: PreparedQuery, requester: Principal
) -> tuple[Reads, Reader]:
    """Return a backend that reads with the query's own token, or else the caller's. Raises Refused (403)."""

    async def resolve() -> Principal:
        return await access.tokens.resolve_hash(query.token_hash) if query.token_hash else requester

    reader = Reader(await resolve(), resolve)
    return FilteredBackend(unfiltered, reader), reader


async def location_near(backend: Reads, near: str, local: Node, address: str) -> Location | None:
    """Return the location that ``Near`` refers to, or None. ``address``: the client's address."""
    if near == ADDRESS:
        nodes = (await backend.query("catalog.nodes", mode="stale")).decode(list[Node])
        return next((location_of_node(node) for node in nodes if node.address == address), None)
    if near in (AGENT, local.node):
        return location_of_node(local)
    if not near:
        return None
    result = await backend.query("catalog.node", {"node": near}, mode="stale")
    return None if result.raw is None else location_of_node(result.decode(CatalogNode).node)


def shuffled_by_distance(rows: list[InstanceHealth], origin: Location | None) -> list[InstanceHealth]:
    """Return the instances, nearest first. Those at the same distance are in random order."""
    rows = random.sample(rows, len(rows))
    return rows if origin is None else sorted(rows, key=lambda row: distance(origin, location_of_instance(row)))
