"""``/v1/connect/revocations``: revoked identities and certificates (Lictor extension)."""

import json
from contextlib import suppress

import msgspec
from aiohttp import web

from node.api.http.reads.reading import ReadResult, query_response, read
from node.api.http.requests.context import OPERATOR_READ, OPERATOR_WRITE, Context, Routes
from node.api.http.requests.errors import BadRequest, NotFound
from node.api.http.responses.respond import json_response
from node.api.http.writes import revoking
from node.api.http.writes.revoking import ON_NODE, REVOCATION_KINDS, RevocationBody
from node.api.http.writes.writing import body_as
from node.errors import NodeError
from node.observability.diagnosis.revocation_gaps import gap_finding, read_gaps
from raftstate.model.rows.certificates import Revocation
from raftstate.model.values.input_warnings import warn

routes = Routes("connect", read=OPERATOR_READ, write=OPERATOR_WRITE)
MATCHED_HEADER = "X-Lictor-Matched"
MATCHED_NODES_MAX = 10
UNREGISTERED_HEADER = "X-Lictor-Unregistered"
"""Set when a revoked name is not in the catalog, which suggests a typo."""


def _revocations(result: ReadResult) -> list[Revocation]:
    rows = [msgspec.structs.replace(row, service="") if row.node else row for row in result.decode(list[Revocation])]
    return sorted(rows, key=lambda row: (row.kind, row.service, row.value))


@routes.add("GET", "/v1/connect/revocations", response=list[Revocation])
async def revocations(ctx: Context, request: web.Request) -> web.StreamResponse:
    """List the revoked identities (Lictor extension)."""
    result = await read(ctx, request, "connect.revocations")
    return query_response(result, _revocations(result))


@routes.add("PUT", "/v1/connect/revocations", body=RevocationBody, response=bool)
async def revoke(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Revoke the identity of an instance or a service, or one certificate by serial number."""
    body = await body_as(ctx, request, RevocationBody)
    if body.kind not in REVOCATION_KINDS or not body.value:
        raise BadRequest(f"Kind must be one of {', '.join(REVOCATION_KINDS)} and Value must be set")
    _check_node(body.kind, body.node, body.service)
    await revoking.require_matchable(ctx, body)
    result = await revoking.revoke(ctx, request, body)
    await _warn_of_gaps(ctx)
    headers = {}
    if body.kind not in ("serial", ON_NODE) and not await revoking.is_registered(ctx, body):
        headers[UNREGISTERED_HEADER] = "true"
    instances, unnamed = await revoking.revoked_instances(ctx.backend, body)
    for problem in dict.fromkeys(item.problem for item in unnamed):
        warn(problem)
    if instances:
        nodes = [row.node for row in instances]
        headers[MATCHED_HEADER] = json.dumps({"Count": len(nodes), "Nodes": nodes[:MATCHED_NODES_MAX]})
    return json_response(result, headers=headers)


async def _warn_of_gaps(ctx: Context) -> None:
    with suppress(NodeError):  # the revocation is stored
        for gap in await read_gaps(ctx.unfiltered, "default"):
            if not gap.is_here:
                warn(f"{gap_finding(gap).text}. See: lictor status")


def _check_node(kind: str, node: str, service: str) -> None:
    if (kind == ON_NODE) != bool(node) or (node and service):
        raise BadRequest(f"Kind {ON_NODE} needs a Node and takes no Service; the other kinds take no Node")


@routes.add("DELETE", "/v1/connect/revocations", response=bool)
async def restore(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Remove a revocation: ``?kind=&value=&service=&node=``."""
    kind = request.query.get("kind", "")
    value = request.query.get("value", "")
    if kind not in REVOCATION_KINDS or not value:
        raise BadRequest(f"?kind= must be one of {', '.join(REVOCATION_KINDS)} and ?value= must be set")
    node = request.query.get("node", "")
    service = request.query.get("service", "")
    _check_node(kind, node, service)
    if not await revoking.restore(ctx, request, RevocationBody(kind, value, service, node=node)):
        raise NotFound(f"{kind} {value} is not revoked")
    return json_response(True)
