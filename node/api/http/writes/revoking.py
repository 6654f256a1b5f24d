"""Turns a revocation into commands for the state machine, and finds what it matches."""

from contextlib import suppress
from typing import Any

import msgspec
from aiohttp import web

from node.agent.proxy_config.leaf import SERIALS_MAX
from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.writes.writing import write
from node.backend.interface import Reads
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import EXPIRED, AgentProbeReply, AgentProbeRequest, Probe
from node.backend.selection.unnamed_instances import Unnamed, instances_with_id
from node.errors import NodeError
from raftstate.model.rows.catalog import CatalogService
from raftstate.model.rows.certificates import EXPIRED_REASON, Revocation
from raftstate.model.rows.hosts import ANY_SUFFIX, serial_pattern
from raftstate.model.wire import Wire, to_msgpack
from raftstate.state import commands

ON_NODE = "node-instance"
"""Revokes an instance on one node, not on every node that has its ID."""
REVOCATION_KINDS = ("instance", "service", "serial", ON_NODE)


class RevocationBody(Wire, frozen=True):
    """``PUT /v1/connect/revocations``."""

    kind: str = ""
    value: str = ""
    service: str = ""
    reason: str = ""
    node: str = ""


async def revoke(ctx: Context, request: web.Request, body: RevocationBody) -> Any:
    """Store a revocation, and return the result of its command."""
    if body.kind == ON_NODE:
        await _revoke_on_node(ctx, request, body)
        return True
    command = commands.Revoke(body.kind, _stored_value(body.kind, body.value), body.service, body.reason)
    return await write(ctx, request, command)


async def restore(ctx: Context, request: web.Request, body: RevocationBody) -> bool:
    """Remove a revocation, and return whether it existed."""
    if body.kind != ON_NODE:
        command = commands.Unrevoke(body.kind, _stored_value(body.kind, body.value), body.service)
        return bool(await write(ctx, request, command))
    rows = (await ctx.backend.query("connect.revocations", {})).decode(list[Revocation])
    matches = [row for row in rows if row.is_for(body.node, body.value)]
    for row in matches:
        await write(ctx, request, commands.Unrevoke(row.kind, row.value, row.service), step=row.value)
    return bool(matches)


async def _revoke_on_node(ctx: Context, request: web.Request, body: RevocationBody) -> None:
    """Revoke the certificates that a node's agent has obtained for an instance. Proxies cannot tell nodes apart."""
    serials = await _serials_of(ctx, body)
    if not serials:
        raise HttpError(
            409,
            f"node {body.node!r} reported no certificate for instance {body.value!r}: check both names, and that "
            "its agent is running and upgraded. To cut off the whole host, run lictor expel NODE",
        )
    await write(ctx, request, commands.RevokeOnNode(body.node, body.value, tuple(serials), body.reason))
    if renewed := tuple(serial for serial in await _serials_of(ctx, body) if serial not in serials):
        await write(ctx, request, commands.RevokeOnNode(body.node, body.value, renewed, body.reason), step="renewed")
    # This changes only reasons, so that proxies get all certificates at once.
    expired = tuple(serial for serial, is_expired in serials.items() if is_expired)
    if len(expired) == len(serials):
        expired = expired[1:]  # one row keeps the operator's reason, and names the instance to linked clusters
    if expired:
        command = commands.RevokeOnNode(body.node, body.value, expired, EXPIRED_REASON)
        await write(ctx, request, command, step="expired")


async def _serials_of(ctx: Context, body: RevocationBody) -> dict[str, bool]:
    """Return whether each of an instance's certificates has expired, by serial number."""
    probe = Probe(to_msgpack(AgentProbeRequest(body.node, "", "", (), serials_of=body.value)))
    reply = msgspec.convert(await call_operator(ctx.backend, probe), AgentProbeReply)
    return {_serial_number(result.text): result.cause == EXPIRED for result in reply.results[: 2 * SERIALS_MAX]}


async def revoked_instances(backend: Reads, body: RevocationBody) -> tuple[list[CatalogService], list[Unnamed]]:
    """Return `instances_with_id` for a revoked ID; nothing if that cannot be determined."""
    if body.kind == "instance":
        with suppress(NodeError, TimeoutError):
            return await instances_with_id(backend, body.value, body.service)
    return [], []


async def require_matchable(ctx: Context, body: RevocationBody) -> None:
    """Raise HttpError if every instance with the revoked ID is known to lack a certificate that names it."""
    if ctx.is_remote and ctx.access is not None:  # that datacenter may hide instances
        return
    instances, unnamed = await revoked_instances(ctx.unfiltered, body)
    if instances and len(instances) == sum(item.is_only_certificate for item in unnamed):
        raise HttpError(409, f"nothing was revoked: {unnamed[0].problem}, or revoke its certificate by serial number")


async def is_registered(ctx: Context, body: RevocationBody) -> bool:
    """Whether the service or instance is in the catalog; True if that cannot be determined."""

    async def resolved(reference: str) -> dict[str, Any]:
        found: dict[str, Any] = (await ctx.backend.query("intentions.resolve", {"reference": reference})).value
        return found

    try:
        found = await resolved(f"{body.service}:{body.value}" if body.service else body.value)
        if body.kind == "instance" and not found.get("Instance") and "Error" not in found:
            found = await resolved(f"{body.value}:{body.value}")  # an instance may be named like its service
    except NodeError, TimeoutError:
        return True  # the revocation succeeded regardless
    return "Error" in found or (found["Exists"] and bool(found["Instance"]) == (body.kind == "instance"))


def _stored_value(kind: str, value: str) -> str:
    """Normalize a serial number to lowercase hex bytes separated by colons."""
    if kind != "serial":
        return value
    if (pattern := value.lower()) == serial_pattern(pattern):  # as `lictor expel` writes it
        return f"{_stored_value(kind, pattern.removesuffix(ANY_SUFFIX))}:{ANY_SUFFIX}"
    return _serial_number(value)


def _serial_number(value: str) -> str:
    digits = value.replace(":", "").lower()
    if not digits or any(digit not in "0123456789abcdef" for digit in digits) or len(digits) > 64:
        raise BadRequest(f"serial number {value[:80]!r} is not hexadecimal")
    return bytes.fromhex(digits if len(digits) % 2 == 0 else "0" + digits).hex(":")
