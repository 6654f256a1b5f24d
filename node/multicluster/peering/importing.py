"""Translates this cluster's remote calls into a peer's protocol.

Every read of a peer passes through here: tokens are dropped, writes are rejected, and responses are validated. A peer
serves only instances with their health. The other shapes are built here, so that there is one to validate.

A peer's errors are truncated, stripped of control characters and reported as ``No path to peer``, so that they cannot
pass for local ones.
"""

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from typing import Any, cast

import msgspec
from msgspec.structs import replace

from node.backend.protocol import wire
from node.backend.protocol.wire import QueryReply, QueryRequest, decode, encode
from node.backend.rpc.client import ClientConnection
from node.errors import BadRequest, NodeError, NoPath, Refused, TimedOut, Unreachable
from node.multicluster.links import messages as links
from node.multicluster.links.messages import RemoteRequest, RemoteResult
from node.multicluster.peering.messages import QUERY, WATCH, PeerRequest, printable
from raftstate.model.rows.catalog import PASSING, CatalogNode, Check, InstanceHealth, to_catalog_service
from raftstate.model.rows.exported_instance import (
    WEIGHT_MAX,
    are_printable_tags,
    exported_instance,
    is_printable_name,
    is_valid_gateway,
    is_valid_instance,
)
from raftstate.model.rows.mesh_gateway import GATEWAYS_MAX, MeshGateway
from raftstate.model.rows.peering import ExportedService, ExportedSplit
from raftstate.model.wire import to_msgpack
from raftstate.state.peer_queries import PEER_QUERIES

FIRST_RESULT_TIMEOUT_S = 10.0
ROWS_MAX = 20_000
INDEX_MAX = 2**63 - 1
AGE_MS_MAX = 2**40
SPLITS_MAX = 64
SPLIT_TARGETS_MAX = 8
PROTOCOLS = ("tcp", "http", "http2", "grpc")

Params = Mapping[str, Any]
Instances = list[InstanceHealth]


class Imports:
    """A `node.multicluster.links.backend.RemoteConnection` to a peer."""

    def __init__(self, cluster: str, connection: ClientConnection, relay_to: str = "") -> None:
        """``relay_to``: the peering's ID, if the connection leads to another server of this cluster."""
        self._cluster = cluster
        self._connection = connection
        self._relay_to = relay_to

    @property
    def last_read_at(self) -> float:
        """See RemoteConnection.last_read_at."""
        return self._connection.last_read_at

    def _translate(self, body: bytes, expected: str) -> tuple[QueryRequest, PeerRequest]:
        remote = decode(body, RemoteRequest)
        if remote.method != expected:
            raise Refused("a peer's cluster can only be read", http_status=403)
        query = decode(remote.body, QueryRequest)
        return query, replace(request_for(query), relay_to=self._relay_to)

    def _result(self, query: QueryRequest, request: PeerRequest, data: bytes) -> bytes:
        try:
            return encode(RemoteResult(import_reply(query, request.query, data)))
        except ValueError as error:
            raise NodeError(f"it sent an invalid result: {error}") from None

    def _error(self, error: NodeError) -> NodeError:
        """Return the error to report. A peer's own errors must not pass for this cluster's, such as an ACL denial."""
        if isinstance(error, Unreachable) and (self._connection.closed or self._relay_to):
            return Unreachable(printable(error))
        return NoPath.unreachable(self._cluster, printable(error))

    async def call(self, method: str, body: bytes, timeout_s: float) -> bytes:
        """See RemoteConnection.call."""
        query, request = self._translate(body, wire.QUERY)
        try:
            return self._result(query, request, await self._connection.call(QUERY, encode(request), timeout_s))
        except NodeError as error:
            raise self._error(error) from None

    async def stream(self, method: str, body: bytes, *, resumable: bool = False) -> AsyncIterator[bytes]:
        """See RemoteConnection.stream."""
        query, request = self._translate(body, links.WATCH)
        try:
            stream = self._connection.stream(WATCH, encode(request), timeout_s=FIRST_RESULT_TIMEOUT_S)
            async with aclosing(cast(Any, stream)) as items:
                async for data in items:
                    yield self._result(query, request, data)
        except TimedOut:
            raise self._error(NodeError("it did not respond in time")) from None
        except NodeError as error:
            raise self._error(error) from None
        raise self._error(NodeError("it ended the stream"))


def _selected(rows: Instances, params: Params) -> Instances:
    tags = {str(tag).lower() for tag in params.get("tags", ())}
    if tags:
        rows = [row for row in rows if tags.issubset(map(str.lower, row.service.tags))]
    if params.get("passing"):
        rows = [row for row in rows if row.status() == PASSING]
    return rows


def _flat(rows: Instances, params: Params) -> Any:
    return [to_catalog_service(row.node, row.service) for row in _selected(rows, params)]


def _checks(rows: Instances, keep: Callable[[Check], bool]) -> list[Check]:
    checks = {(check.node, check.check_id): check for row in rows for check in row.checks if keep(check)}
    return [checks[key] for key in sorted(checks)]


def _on_node(rows: Instances, params: Params) -> Instances:
    return [row for row in rows if row.node.node.lower() == str(params.get("node", "")).lower()]


def _node(rows: Instances, params: Params) -> CatalogNode | None:
    rows = _on_node(rows, params)
    return CatalogNode(rows[0].node, {row.service.id: row.service for row in rows}) if rows else None


def _nodes(rows: Instances, params: Params) -> Any:
    nodes = {row.node.node: row.node for row in rows}
    return [nodes[name] for name in sorted(nodes)]


def _services(rows: list[ExportedService], params: Params) -> Any:
    return {row.name: row.tags for row in rows if row.registered}


def _checks_in_state(rows: Instances, params: Params) -> list[Check]:
    return _checks(rows, lambda check: params.get("state", "any") in ("any", check.status))


DERIVED: dict[str, tuple[str, Callable[[Any, Params], Any]]] = {
    "health.service": ("health.service", _selected),
    "health.connect": ("health.connect", _selected),
    "health.checks": ("health.service", lambda rows, params: _checks(rows, lambda check: bool(check.service_id))),
    "health.node": ("peering.instances", lambda rows, params: _checks(_on_node(rows, params), lambda check: True)),
    "health.state": ("peering.instances", _checks_in_state),
    "catalog.service": ("health.service", _flat),
    "catalog.connect": ("health.connect", _flat),
    "catalog.services": ("peering.exports", _services),
    "catalog.nodes": ("peering.instances", _nodes),
    "catalog.node": ("peering.instances", _node),
}
"""By local query: the peer's query, and the function that converts its value."""


def request_for(query: QueryRequest) -> PeerRequest:
    """Return what to ask the peer for. Raises BadRequest if a peer cannot answer the query."""
    name = DERIVED[query.name][0] if query.name in DERIVED else query.name
    if name not in PEER_QUERIES:
        raise BadRequest(f"{query.name[:64]} cannot be read from a peer")
    params = {key: str(query.params.get(key, "")) for key in PEER_QUERIES[name].params}
    if not all(len(value.encode()) <= 1024 for value in params.values()):
        raise BadRequest("the name is too long: a peer accepts at most 1024 bytes")
    return PeerRequest(name, params, query.mode)


def _valid_splits(row: ExportedService) -> tuple[ExportedSplit, ...]:
    """Return a service's largest splits. Invalid targets are left out, so that their calls fail."""
    splits = sorted(
        (split for split in row.splits if 0 < split.weight <= WEIGHT_MAX), key=lambda split: -split.weight
    )
    return tuple(_with_valid_targets(split) for split in splits[:SPLITS_MAX])


def _with_valid_targets(split: ExportedSplit) -> ExportedSplit:
    targets = split.targets[:SPLIT_TARGETS_MAX]
    valid = tuple(item for item in targets if item.service and is_printable_name(item.service + item.subset))
    return ExportedSplit(split.weight, valid)


def import_reply(query: QueryRequest, source: str, data: bytes) -> QueryReply:
    """Return the local query's result, given the peer's response to the query ``source``.

    Invalid instances and services are left out. Raises ValueError if the response is invalid as a whole.
    """
    value_type = PEER_QUERIES[source].value_type
    try:
        reply = msgspec.msgpack.decode(data, type=QueryReply)
        items = msgspec.msgpack.decode(reply.value, type=list[msgspec.Raw] | dict[str, msgspec.Raw] | None)
        if len(items or ()) > ROWS_MAX:
            raise ValueError(f"it has more than {ROWS_MAX} rows")
        value = msgspec.msgpack.decode(reply.value, type=value_type)
    except RecursionError as error:
        raise ValueError(str(error)) from None
    if not (0 < reply.index <= INDEX_MAX and 0 <= reply.applied_index <= INDEX_MAX):
        raise ValueError("its index is out of range")
    if value_type == list[InstanceHealth]:
        value = list(filter(is_valid_instance, map(exported_instance, value)))
    elif value_type == list[MeshGateway]:
        value = [replace(row, lan=row.wan) for row in value if is_valid_gateway(row)][:GATEWAYS_MAX]
    elif value_type == list[ExportedService]:
        value = [_sanitized_service(row) for row in value if _has_valid_names(row)]
    if query.name in DERIVED:
        value = DERIVED[query.name][1](value, query.params)
    age_ms = min(max(reply.last_contact_ms, 0), AGE_MS_MAX)
    return QueryReply(reply.index, reply.applied_index, reply.known_leader, age_ms, msgspec.Raw(to_msgpack(value)))


def _has_valid_names(service: ExportedService) -> bool:
    return bool(service.name) and is_printable_name(service.name) and are_printable_tags(service.tags)


def _sanitized_service(service: ExportedService) -> ExportedService:
    protocol = service.protocol if service.protocol in PROTOCOLS else ""
    return replace(service, protocol=protocol, splits=_valid_splits(service), ports=service.ports.sanitized())
