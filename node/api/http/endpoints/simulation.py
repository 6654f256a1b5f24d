"""``PUT /v1/mesh/simulate``: what a change of intentions would do to the observed calls (Lictor extension)."""

import time
from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Annotated, Any, NamedTuple

import msgspec
from aiohttp import web

from node.api.http.endpoints.intention_drafts import drafts_of, single_drafts_of
from node.api.http.endpoints.intentions import IntentionBody
from node.api.http.reads.call_evidence import (
    call_evidence,
    calls_with_paths,
    gaps_of,
)
from node.api.http.reads.call_viewer import HIDDEN, Viewer
from node.api.http.reads.entry_effects import (
    ComparedEntries,
    compare_entries,
    entry_effects,
    hidden_entry_effects,
    hidden_user_effects,
)
from node.api.http.reads.shared_datacenters import read_shared
from node.api.http.reads.wildcard_effects import wildcard_effects, with_hidden_rules
from node.api.http.requests.context import FILTER, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.api.http.writes.writing import body_as
from node.backend.fairness.scheduler import BATCH_ROWS, pause
from node.backend.new_defaults import as_looked_up
from node.backend.protocol.call_rpcs import EGRESS, RememberedPair, ServiceEvidence
from node.backend.selection.gateways import entries_of
from node.config.input.config_entries import stored_entry
from node.observability.traffic.egress import egress_effects, narrow_callers
from node.observability.traffic.ledger import KEEP_S
from node.observability.traffic.merge import seen_pair, time_text, with_remembered_egress
from node.observability.traffic.proposal import Proposal
from node.observability.traffic.simulate import (
    DEPENDS,
    Effect,
    Evidence,
    Prediction,
    changed,
    unchecked_effect,
    with_id,
)
from node.observability.traffic.wildcard_calls import WildcardChange
from node.tasks import VALIDATION
from proxy.authz import compile_policy
from raftstate.entries import INTENTIONS, KINDS
from raftstate.entries.kinds import unknown_kind
from raftstate.entries.kinds.mesh import normalization_of
from raftstate.model.rows.intention import ALLOW, DENY, WILDCARD, Intention
from raftstate.model.values.predictions import ALL_CALLS, CALLS_SINCE_HEADER, ENTRIES_JUDGED_HEADER
from raftstate.model.wire import Wire, to_json

OUTSIDE = "(outside the mesh)"
PLAN_BYTES_MAX = 8 << 20
"""For an operator. Changed entries cannot be sent in parts, and then neither can one caller's intentions."""

routes = Routes("mesh", read=FILTER, write=FILTER)


class EntryName(Wire, frozen=True):
    """A configuration entry."""

    kind: str
    name: str


class SimulateBody(Wire, frozen=True):
    """A change of intentions."""

    intentions: tuple[IntentionBody, ...] = ()
    """Intentions to create or replace. Names are services, or ``service:instance``."""
    delete: tuple[str, ...] = ()
    """IDs."""
    default: str = ""
    """``allow`` or ``deny`` for calls that match no intention; empty keeps the current default."""
    config_entries: tuple[dict[str, Any], ...] = ()
    """Entries to create or replace. A changed field is ``depends`` unless it is harmless or judged."""
    delete_config_entries: tuple[EntryName, ...] = ()
    resolve: bool = False
    """Predict a write to ``connect/intentions``, and not a batch: a name may be an instance's ID, and an omitted
    ``JWT`` is inherited."""
    since_seconds: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    """Only calls within this period count. By default, all that the servers remember."""
    ignore_audit: bool = False
    """Predict as if no service were in audit mode."""
    destinations: tuple[str, ...] = ()
    """If set, a change for all services is judged only for these. It is for the parts of a large plan."""


class _Result(NamedTuple):
    """The effects in one or several datacenters."""

    effects: list[Effect]
    known_since: float
    """Earlier calls to an affected service are lost; 0 if none within the period is."""
    is_filtered: bool = False
    """Whether the token may not see some of the affected services, or some of their callers."""


@routes.add("PUT", "/v1/mesh/simulate", body=SimulateBody, response=list[Effect])
async def simulate(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Predict which observed calls a change of intentions would block or allow, without applying it.

    It covers every datacenter that shares the intentions. ``Default`` applies only to the request's datacenter.
    """
    bytes_max = PLAN_BYTES_MAX if ctx.may_read("operator", "") else 0
    body = await body_as(ctx, request, SimulateBody, optional=True, bytes_max=bytes_max)
    if body.default not in ("", ALLOW, DENY):
        raise BadRequest(f"Default must be allow or deny, not {body.default[:40]!r}")
    proposal = await _proposal_of(ctx, body)
    default_allow = body.default == ALLOW if body.default else ctx.default_allow
    entries = await compare_entries(proposal, ctx.datacenter)
    result = await _predict(ctx, ctx, body, proposal, default_allow, entries)
    if proposal.services != frozenset() or proposal.changes_egress or entries.matters:
        shared = await read_shared(ctx, lambda other: _predict(other, ctx, body, proposal, other.default_allow))
        may_narrow = shared.unchecked and (entries.matters or proposal.may_narrow_anywhere())
        unchecked = shared.unchecked if may_narrow else {}
        if shared.results or unchecked:
            result = _combined({ctx.datacenter: result} | shared.results, unchecked)
    headers = filtered_by_acls(result.is_filtered or any(effect.reason == HIDDEN for effect in result.effects))
    headers |= {CALLS_SINCE_HEADER: time_text(result.known_since) or ALL_CALLS, ENTRIES_JUDGED_HEADER: "true"}
    return json_response(await _encoded(result.effects), headers=headers)


async def _encoded(effects: list[Effect]) -> bytes:
    """Return the rows as JSON, and empty their list. Freeing half a million at once would stall the node."""
    parts: list[bytes] = []
    while effects:
        parts += (b",", to_json(effects[-BATCH_ROWS:])[1:-1])
        del effects[-BATCH_ROWS:]
        await pause()
    return b"".join((b"[", *reversed(parts[1:]), b"]"))


async def _proposal_of(ctx: Context, body: SimulateBody) -> Proposal:
    """Raises BadRequest."""
    stored = (await ctx.backend.query("intentions.list", {})).decode(list[Intention])
    if unknown := set(body.delete) - {item.id for item in stored}:
        raise BadRequest(f"cannot delete intention {min(unknown)[:80]!r}: it does not exist")
    if body.resolve:
        upserts = await single_drafts_of(ctx, body.intentions, stored)
    else:
        upserts = await drafts_of(ctx, body.intentions)
    try:
        written = await VALIDATION.run(_stored_entries, body.config_entries) if body.config_entries else {}
    except ValueError as error:
        raise BadRequest(f"ConfigEntries: {error}") from None
    deleted = {(item.kind, item.name) for item in body.delete_config_entries}
    entries = await entries_of(ctx.backend)
    entries_after = entries
    if written or deleted:
        kept = {key: entry for key, entry in entries.items() if key not in deleted}
        entries_after = await as_looked_up(ctx.backend, kept | written)
    return Proposal(stored, changed(stored, upserts, body.delete), entries, entries_after)


def _stored_entries(bodies: Iterable[Mapping[str, Any]]) -> dict[tuple[str, str], Mapping[str, Any]]:
    """Raises ValueError."""
    entries: dict[tuple[str, str], Mapping[str, Any]] = {}
    for kind, name, entry in map(stored_entry, bodies):
        if kind == INTENTIONS:
            raise ValueError(f"send the sources of a {INTENTIONS} entry as Intentions")
        if kind not in KINDS:
            raise ValueError(unknown_kind(kind))
        entries[kind, name] = entry
    return entries


async def _predict(
    ctx: Context,
    origin: Context,
    body: SimulateBody,
    proposal: Proposal,
    default_allow: bool,
    entries: ComparedEntries | None = None,
) -> _Result:
    """Return the effects in one datacenter, whose default is ``default_allow`` afterwards.

    ``origin``: the request's own context, whose permissions also apply.
    """
    now = time.time()
    since = now - min(body.since_seconds or KEEP_S, KEEP_S)
    viewer = Viewer(ctx, origin)
    effects = await _egress_effects(ctx, viewer, proposal, default_allow, since) if proposal.changes_egress else []
    if (complete := await with_hidden_rules(origin, proposal)) is not None:
        rules = complete.rules(None, ctx.default_allow, default_allow)
        wildcards = WildcardChange(*rules, ignores_audit=body.ignore_audit)
        effects += await wildcard_effects(viewer, wildcards, since, proposal)
    entries = entries or await compare_entries(proposal, ctx.datacenter)
    effects += hidden_entry_effects(origin, entries.change)
    effects += await hidden_user_effects(origin, entries.change.entries)
    if entries.matters:
        rules = proposal.rules(None, ctx.default_allow, default_allow)
        effects += await entry_effects(viewer, entries, rules, since, ignores_audit=body.ignore_audit)
    services = proposal.services if default_allow == ctx.default_allow else None
    if services is None and body.destinations:
        services = frozenset(body.destinations)
    if services is not None and not services:
        return _Result(effects, 0.0)
    before, after = proposal.rules(services, ctx.default_allow, default_allow)
    callers = {row.source_service for row in (*before.intentions, *after.intentions)} - {""}
    known = await call_evidence(ctx, services, callers)
    hidden_paths: set[str] = set()
    evidence = Evidence(
        known.callers | {name: service.instances for name, service in known.services.items()},
        since=since,
        normalization=normalization_of(proposal.entries_before.get(("mesh", "mesh"))),
        hidden_paths=hidden_paths,
        ignores_audit=body.ignore_audit,
    )
    prediction = Prediction(before, after, evidence)
    pairs = await _affected(prediction, [pair for pair in known.pairs if viewer.sees(pair)])
    by_request = [pair for pair in pairs if prediction.needs_paths(pair.source, pair.destination)]
    called = {pair.destination for pair in by_request}
    detailed = await calls_with_paths(ctx, origin, called, {pair.source for pair in by_request})
    hidden_paths.update(called - detailed.keys())
    with_paths = {(pair.source, pair.destination): pair for name in list(detailed) for pair in detailed.pop(name)}
    pairs.sort(key=lambda pair: (pair.source, pair.destination))
    open_pairs = set(known.open)
    found: dict[Effect, None] = {}
    for pair in pairs:
        key = pair.source, pair.destination
        seen = seen_pair(with_paths.pop(key, pair), is_open=key in open_pairs)  # its paths are freed in this step
        for effect in prediction.by_request(seen):
            if effect is not None:
                found[effect] = None
            await pause()
        await pause()
    doubts: list[Effect] = []
    for _, gaps in groupby(viewer.gaps(known, since, now), lambda gap: gap.service):
        doubts += prediction.doubts(gaps)
        await pause()
    visible = {name: item for name, item in known.services.items() if viewer.sees_service(name)}
    lost = max((item.known_since for item in visible.values()), default=0.0)
    found |= dict.fromkeys((*viewer.anonymized(doubts), *effects))
    is_filtered = not (all(map(viewer.sees_service, services or ())) and all(map(viewer.sees, known.pairs)))
    return _Result(list(found), min(lost, now) if lost > since else 0.0, is_filtered)


async def _affected(prediction: Prediction, pairs: list[RememberedPair]) -> list[RememberedPair]:
    affected: list[RememberedPair] = []
    for pair in pairs:
        if prediction.affects(pair.source, pair.destination):
            affected.append(pair)
        await pause()
    return affected


def _combined(by_datacenter: Mapping[str, _Result], unchecked: Mapping[str, str]) -> _Result:
    """Label each effect with its datacenter, and add one for each datacenter that could not be read."""
    effects: list[Effect] = []
    for name, result in by_datacenter.items():
        effects += (msgspec.structs.replace(effect, datacenter=name) for effect in result.effects)
    effects += (unchecked_effect(name, error) for name, error in unchecked.items())
    known_since = max(result.known_since for result in by_datacenter.values())
    return _Result(effects, known_since, any(result.is_filtered for result in by_datacenter.values()))


async def _egress_effects(
    ctx: Context, viewer: Viewer, proposal: Proposal, default_allow: bool, since: float
) -> list[Effect]:
    """Return the effects of new entries on the connections that leave the mesh."""
    traffic = (await ctx.mesh.read())[1]
    known = await call_evidence(ctx, [EGRESS], ())
    rows = with_remembered_egress(traffic.get("Egress", ()), known.pairs)
    recent = [
        row for row in rows if row["Active"] or max(row["LastConnection"], row["LastBlocked"]) >= time_text(since)
    ]
    visible = [row for row in recent if viewer.sees_caller(row["Source"])]
    running = {row["Service"] for row in traffic["Sidecars"] if row["Ready"]}
    narrow = narrow_callers(traffic["Sidecars"])
    policy = compile_policy(proposal.after, default_allow)
    found = egress_effects(visible, proposal.entries_before, proposal.entries_after, policy, running, narrow)
    effects = [with_id(item, proposal.subject) if item.effect == DEPENDS else item for item in found]
    if proposal.narrows_egress:
        outside = known.services.get(EGRESS, ServiceEvidence())
        reasons = [gap.reason for gap in gaps_of(EGRESS, outside, since, time.time())]
        reasons += [HIDDEN] if len(visible) < len(recent) else []
        effects += (Effect(WILDCARD, OUTSIDE, DEPENDS, "", "", 0, "", reason) for reason in reasons)
    return effects
