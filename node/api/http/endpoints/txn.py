"""``PUT /v1/txn``: up to 128 operations, applied atomically."""

from collections.abc import Callable
from typing import Any, NotRequired, TypedDict

import msgspec
from aiohttp import web

from node.api.http.endpoints.kv import check_writable, decoded_value
from node.api.http.endpoints.registrations import CheckBody, NodeBody, ServiceBody
from node.api.http.endpoints.txn_trees import only_gets_keys, read_keys, read_trees
from node.api.http.reads.lists import StreamedList
from node.api.http.requests.context import BODY, FAILURE_REASON, Context, Routes
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.responses.catalog import NodeRow, ServiceRow
from node.api.http.responses.respond import json_response
from node.api.http.responses.shapes import check_row, node_shape, service_shape
from node.api.http.writes.write_permissions import denied_operations, visible_outcome
from node.api.http.writes.writing import body_as, write, write_if_permitted
from node.backend.fairness.pages import Page
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.catalog import Check as CatalogCheck
from raftstate.model.rows.kv import RESERVED_PREFIX, KVEntry
from raftstate.model.values.clean import Name
from raftstate.model.wire import Wire
from raftstate.state import commands


class TxnKVRow(TypedDict):
    """A key in a transaction's result. The result of a write omits the value."""

    LockIndex: int
    Key: str
    Flags: int
    Value: NotRequired[str | None]
    Session: NotRequired[str]
    CreateIndex: int
    ModifyIndex: int


class TxnResult(TypedDict):
    """One result of a transaction. Exactly one field is set."""

    KV: NotRequired[TxnKVRow]
    Node: NotRequired[NodeRow]
    Service: NotRequired[ServiceRow]
    Check: NotRequired[CatalogCheck]


class TxnError(TypedDict):
    """Which operation failed, and why."""

    OpIndex: int
    What: str


class TxnResponse(TypedDict):
    """``/v1/txn``."""

    Results: list[TxnResult] | None
    Errors: list[TxnError] | None
    Index: NotRequired[int]
    LastContact: NotRequired[int]
    KnownLeader: NotRequired[bool]
    ConsistencyLevel: NotRequired[str]
    NotModified: NotRequired[bool]
    Backend: NotRequired[int]


routes = Routes("txn", write=BODY)
_READS = frozenset({"get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists"})
_WRITES = frozenset({"set", "cas", "lock", "unlock", "delete", "delete-tree", "delete-cas"})
_READ_FIELDS = {
    "Index": 0,
    "LastContact": 0,
    "KnownLeader": True,
    "ConsistencyLevel": "",
    "NotModified": False,
    "Backend": 0,
}
"""Consul includes query metadata for a read-only transaction."""
_READ_HEADERS = {"X-Consul-KnownLeader": "true", "X-Consul-LastContact": "0"}


class KVOp(Wire, frozen=True):
    """``{"KV": …}``; the value is base64."""

    verb: str = ""
    key: str = ""
    value: str | None = None
    flags: int = 0
    index: int = 0
    session: str = ""

    def command(self, ctx: Context) -> commands.TxnKV:
        """Return the operation. Raises HttpError."""
        if self.verb not in _READS:
            check_writable(self.key)
        elif self.key.startswith(RESERVED_PREFIX):
            raise HttpError(403, f"keys under {RESERVED_PREFIX} are reserved, and a transaction cannot read them")
        value = decoded_value(ctx, self.key, self.value or "")
        verb = "check-unlocked" if self.verb == "check-session" and not self.session else self.verb
        return commands.TxnKV(verb, self.key, value, self.flags, self.index, self.session)


class TxnNodeBody(NodeBody, frozen=True):
    """A node in a transaction."""

    meta: dict[str, str] = {}


class NodeOp(Wire, frozen=True):
    """``{"Node": …}``."""

    verb: str = ""
    node: TxnNodeBody = TxnNodeBody()

    def command(self, ctx: Context) -> commands.TxnNode:
        """Return the operation. Raises HttpError."""
        return commands.TxnNode(self.verb, self.node.row(ctx, self.node.meta), self.node.modify_index)


class ServiceOp(Wire, frozen=True):
    """``{"Service": …}``."""

    verb: str = ""
    node: Name = ""
    service: ServiceBody = ServiceBody()

    def command(self, ctx: Context) -> commands.TxnService:
        """Return the operation. Raises HttpError."""
        return commands.TxnService(self.verb, self.service.row(ctx, self.node), self.service.modify_index)


class CheckOp(Wire, frozen=True):
    """``{"Check": …}``."""

    verb: str = ""
    check: CheckBody = CheckBody()

    def command(self, _: Context) -> commands.TxnCheck:
        """Return the operation. Raises BadRequest."""
        return commands.TxnCheck(self.verb, self.check.row(""), self.check.modify_index)


class Operation(Wire, frozen=True):
    """One operation. Exactly one field must be set."""

    kv: KVOp | None = msgspec.field(default=None, name="KV")
    node: NodeOp | None = None
    service: ServiceOp | None = None
    check: CheckOp | None = None


@routes.add("PUT", "/v1/txn", body=tuple[Operation, ...], response=TxnResponse, statuses=(200, 409))
async def txn(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Apply operations atomically. Returns 200, or 409 with the errors of the failed operations."""
    body = await body_as(
        ctx, request, tuple[Operation, ...], check_length=_require_few, bytes_max=ctx.options.txn_bytes_max
    )
    ops = tuple(_command(number, operation, ctx) for number, operation in enumerate(body))
    command = commands.Txn(ops)
    outcome: dict[str, Any]
    is_query = only_gets_keys(ops)
    read = read_keys if is_query else read_trees
    if not is_query and (applied := await write_if_permitted(ctx, request, command)) is not None:
        outcome = visible_outcome(request, applied.unwrap())
    elif denials := await denied_operations(ctx, request, ops):
        outcome = {"Results": None, "Errors": denials}
    elif (paged := await read(ctx, ops)) is None:
        outcome = visible_outcome(request, await write(ctx, request, command))
    elif paged.errors:
        outcome = {"Results": None, "Errors": paged.errors}
    else:
        return _trees_response(paged.pages)
    if outcome["Results"] is not None:
        outcome["Results"] = [
            _result(item) for item in outcome["Results"] if "KV" not in item or _is_listed(item["KV"])
        ]
    for error in outcome["Errors"] or ():
        error["What"] = error["What"].replace('invalid session ""', "missing session")  # Consul's words
    request[FAILURE_REASON] = "; ".join(f"operation {e['OpIndex']}: {e['What']}" for e in outcome["Errors"] or ())
    headers = {}
    if not any(op.verb in _WRITES for op in ops):
        outcome |= _READ_FIELDS
        headers = _READ_HEADERS
    return json_response(outcome, status=409 if outcome["Errors"] else 200, headers=headers)


def _require_few(operations: int) -> None:
    if operations > commands.TXN_OPERATIONS_MAX:
        raise HttpError(
            413, f"Transaction contains too many operations ({operations} > {commands.TXN_OPERATIONS_MAX})"
        )


def _is_listed(row: KVEntry | dict[str, Any]) -> bool:
    """Whether a key belongs in the results. A tree omits the reserved keys, as a list does."""
    key: str = row["Key"] if isinstance(row, dict) else row.key
    return not key.startswith(RESERVED_PREFIX)


def _trees_response(pages: list[Page]) -> StreamedList:
    response = StreamedList(
        pages, lambda rows: [{"KV": row} for row in rows if _is_listed(row)], _READ_HEADERS, variant="txn"
    )
    response.envelope = {"Results": [], "Errors": None, **_READ_FIELDS}
    return response


def _command(number: int, operation: Operation, ctx: Context) -> commands.TxnOp:
    provided = [
        part for part in (operation.kv, operation.node, operation.service, operation.check) if part is not None
    ]
    if len(provided) != 1:
        raise BadRequest(f"operation {number} must have exactly one of KV, Node, Service, Check")
    try:
        return provided[0].command(ctx)
    except BadRequest as error:
        raise BadRequest(f"operation {number}: {error.text}") from error


_SHAPES: dict[str, tuple[Any, Callable[[Any], Any]]] = {
    "Node": (Node, node_shape),
    "Service": (ServiceInstance, service_shape),
    "Check": (Check, check_row),
}


def _result(result: dict[str, Any]) -> TxnResult:
    """Return a result with its row as the catalog shows it."""
    ((kind, row),) = result.items()
    if kind in _SHAPES:
        model, shape = _SHAPES[kind]
        rendered = msgspec.to_builtins(shape(msgspec.convert(row, model)))
        for tags in ("Tags", "ServiceTags"):
            if rendered.get(tags) == ():
                rendered[tags] = None  # as in Consul, although its service lists use []
        return {kind: rendered}  # type: ignore[misc]
    return {"KV": row}
