"""``PUT /v1/mesh/simulate``: what a change of intentions would do to the observed calls (Lictor extension)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from aiohttp import web

from node.api.http.endpoints.intentions import IntentionBody, name_of, prepare_intention, source_of, with_identities
from node.api.http.endpoints.mesh import observed_calls
from node.api.http.reads.shared_datacenters import read_shared
from node.api.http.requests.context import FILTER, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.api.http.writes.writing import body_as
from node.backend.selection.gateways import entries_of
from node.config.input.config_entries import stored_entry
from node.errors import Refused
from node.observability.traffic.egress import egress_effects, narrow_callers
from node.observability.traffic.simulate import Effect, changed, simulated, unchecked_effect
from proxy.authz import compile_policy
from raftstate.model.rows.intention import ALLOW, DENY, Intention
from raftstate.model.wire import Wire

routes = Routes("mesh", read=FILTER, write=FILTER)


class SimulateBody(Wire, frozen=True):
    """A change of intentions."""

    intentions: tuple[IntentionBody, ...] = ()
    """Intentions to create or replace. Names are services, or ``service:instance``."""
    delete: tuple[str, ...] = ()
    """IDs."""
    default: str = ""
    """``allow`` or ``deny`` for calls that match no intention; empty keeps the current default."""
    config_entries: tuple[dict[str, Any], ...] = ()
    """Entries to create or replace. Their effect on connections that leave the mesh is predicted."""


class _Change(NamedTuple):
    """A validated request."""

    before: list[Intention]
    after: list[Intention]
    entries: tuple[dict[str, Any], ...]


class _Prediction(NamedTuple):
    """The effects in one or several datacenters."""

    effects: list[Effect]
    is_filtered: bool
    """Whether ACLs hide some of the calls."""


@routes.add("PUT", "/v1/mesh/simulate", body=SimulateBody, response=list[Effect])
async def simulate(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Predict which observed calls a change of intentions would block or allow, without applying it.

    It covers every datacenter that shares the intentions. ``Default`` applies only to the request's datacenter.
    """
    body = await body_as(ctx, request, SimulateBody, optional=True)
    if body.default not in ("", ALLOW, DENY):
        raise BadRequest(f"Default must be allow or deny, not {body.default[:40]!r}")
    change = await _change_of(ctx, body)
    default_allow = body.default == ALLOW if body.default else ctx.default_allow
    prediction = await _predict(ctx, ctx, change, default_allow)
    if body.intentions or body.delete or body.config_entries:
        shared = await read_shared(ctx, lambda other: _predict(other, ctx, change, other.default_allow))
        if shared.results or shared.unchecked:
            prediction = _combined({ctx.datacenter: prediction} | shared.results, shared.unchecked)
    return json_response(prediction.effects, headers=filtered_by_acls(prediction.is_filtered))


async def _change_of(ctx: Context, body: SimulateBody) -> _Change:
    """Raises BadRequest."""
    upserts = await drafts_of(ctx, body.intentions)
    existing = (await ctx.backend.query("intentions.list", {})).decode(list[Intention])
    if unknown := set(body.delete) - {item.id for item in existing}:
        raise BadRequest(f"cannot delete intention {min(unknown)[:80]!r}: it does not exist")
    return _Change(existing, changed(existing, upserts, body.delete), body.config_entries)


async def drafts_of(ctx: Context, bodies: Sequence[IntentionBody]) -> list[Intention]:
    """Return intentions as they would be stored. Raises BadRequest."""
    return [_intention(await with_identities(ctx, body)) for body in bodies]


async def _predict(ctx: Context, origin: Context, change: _Change, default_allow: bool) -> _Prediction:
    """Return the effects in one datacenter, whose default is ``default_allow`` afterwards."""
    pairs, is_filtered = await _pairs(ctx, origin)
    after = change.after, default_allow
    effects = simulated(pairs, (change.before, ctx.default_allow), after)
    effects += await _egress_effects(ctx, origin, change.entries, after)
    return _Prediction(effects, is_filtered)


def _combined(by_datacenter: Mapping[str, _Prediction], unchecked: Mapping[str, str]) -> _Prediction:
    """Label each effect with its datacenter, and add one for each datacenter that could not be read."""
    effects: list[Effect] = []
    for name, prediction in by_datacenter.items():
        effects += (msgspec.structs.replace(effect, datacenter=name) for effect in prediction.effects)
    effects += (unchecked_effect(name, error) for name, error in unchecked.items())
    return _Prediction(effects, any(prediction.is_filtered for prediction in by_datacenter.values()))


async def _egress_effects(
    ctx: Context, origin: Context, entries: Sequence[dict[str, Any]], intentions: tuple[list[Intention], bool]
) -> list[Effect]:
    """Return the effects of new entries on the connections that leave the mesh. Raises BadRequest."""
    if not entries:
        return []
    before = await entries_of(ctx.backend)
    try:
        written = {(kind, name): entry for kind, name, entry in map(stored_entry, entries)}
    except ValueError as error:
        raise BadRequest(f"ConfigEntries: {error}") from None
    after = {**before, **written}
    traffic = (await ctx.mesh.read())[1]
    rows = [row for row in traffic.get("Egress", ()) if origin.may_read("service", row["Source"])]
    running = {row["Service"] for row in traffic["Sidecars"] if row["Ready"]}
    narrow = narrow_callers(traffic["Sidecars"])
    return list(egress_effects(rows, before, after, compile_policy(*intentions), running, narrow))


async def _pairs(ctx: Context, origin: Context) -> tuple[list[dict[str, Any]], bool]:
    """Return the observed calls between services that the token may read, and whether any were filtered out.

    Methods and paths require ``operator:read``. ``origin``: the request's own context, whose permissions also apply.
    """
    try:
        pairs = (await observed_calls(ctx))["Pairs"]
    except Refused as error:
        if error.http_status != 403:
            raise
        pairs = [pair | {"Requests": []} for pair in (await ctx.mesh.read())[1]["Pairs"]]
    visible = [pair for pair in pairs if _may_read(ctx, pair) and _may_read(origin, pair)]
    return visible, ctx.mesh.filtered or len(visible) < len(pairs)


def _may_read(ctx: Context, pair: Mapping[str, Any]) -> bool:
    return ctx.may_read("service", pair["Source"]) and ctx.may_read("service", pair["Destination"])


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
