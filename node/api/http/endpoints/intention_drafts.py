"""Turns the intentions in a request into those that a write would store, without writing them."""

from collections.abc import Sequence

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from node.api.http.endpoints.intentions import (
    IntentionBody,
    name_of,
    prepare_intention,
    resolve_reference,
    source_of,
    with_identities,
)
from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest
from node.backend.fairness.scheduler import pause
from raftstate.entries import INTENTIONS
from raftstate.model.rows.intention import ALLOW, DENY, Intention, as_stored, keeps_ports, with_jwt
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.state.intention_tables import intention_key


async def drafts_of(ctx: Context, bodies: Sequence[IntentionBody]) -> list[Intention]:
    """Return intentions as a batch would store them: no name is an instance's ID. Raises BadRequest."""
    rows = []
    for body in bodies:
        rows.append(_stored(_intention(await with_identities(ctx, body))))
        await pause()
    return rows


async def single_drafts_of(ctx: Context, bodies: Sequence[IntentionBody], stored: list[Intention]) -> list[Intention]:
    """Return intentions as ``connect/intentions`` would store them. Raises HttpError.

    That endpoint resolves the IDs of instances, and keeps or inherits what a body omits.
    """
    rows = []
    for body in bodies:
        row = await _resolved(ctx, _intention(await with_identities(ctx, body)))
        old = next((item for item in stored if intention_key(item) == intention_key(row)), None)
        if row.ports is UNSET and old is not None and keeps_ports(denied=old.denies, denies=row.denies):
            row = replace(row, ports=old.ports)
        if body.jwt is UNSET and not row.denies:
            row = replace(row, jwt=await _inherited_jwt(ctx, row, old, stored))
        rows.append(_stored(row))
    return rows


async def _resolved(ctx: Context, row: Intention) -> Intention:
    if not row.source_scope:
        service, instance = await resolve_reference(ctx, row.source_name)
        row = replace(row, source_name=instance, source_service=service) if instance else row
    if not row.destination_service:
        service, instance = await resolve_reference(ctx, row.destination_name)
        row = replace(row, destination_name=instance, destination_service=service) if instance else row
    return row


async def _inherited_jwt(
    ctx: Context, row: Intention, old: Intention | None, stored: list[Intention]
) -> JwtRequirement | None:
    if old is not None and (old.jwt or not old.denies):
        return old.jwt
    params = {"kind": INTENTIONS, "name": row.destination_service or row.destination_name}
    entry = (await ctx.backend.query("config.get", params)).value
    if entry and entry.get("JWT"):
        return msgspec.convert(entry["JWT"], JwtRequirement)
    if old is not None:
        return None
    if row.destination_service:
        siblings = {item.jwt for item in stored if item.destination_service == row.destination_service}
    else:
        siblings = {item.jwt for item in stored if intention_key(item)[2:] == intention_key(row)[2:]}
    return siblings.pop() if len(siblings) == 1 else None


def _stored(row: Intention) -> Intention:
    jwt = row.jwt if row.jwt is not None and row.jwt.providers else None
    return as_stored(with_jwt(replace(row, ports=row.ports or UNSET), jwt))


def _intention(body: IntentionBody) -> Intention:
    """Return an intention as it would be stored. Raises BadRequest."""
    if body.action == DENY:  # clients may send back the entry's JWT, which does not apply to a deny intention
        body = msgspec.structs.replace(body, jwt=None)
    row = body.intention()
    if row.action not in (ALLOW, DENY) and not row.permissions:
        raise BadRequest(
            f"{row.source_name} => {row.destination_name} needs either an Action (allow or deny) or Permissions"
        )
    source = source_of(row.source_name, "SourceName")
    destination = name_of(row.destination_name, "DestinationName")
    return prepare_intention(row, **_side_fields("source", source), **_side_fields("destination", destination))


def _side_fields(side: str, reference: str) -> dict[str, str]:
    """Return the fields of an intention for one side, which is a service or ``SERVICE:INSTANCE``."""
    service, colon, instance = reference.partition(":")
    if colon and "/" not in reference:  # peer:PEER/NAME is not an instance
        return {f"{side}_name": instance, f"{side}_service": service}
    return {f"{side}_name": reference}
