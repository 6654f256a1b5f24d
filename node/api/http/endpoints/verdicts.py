"""``PUT /v1/mesh/verdicts``: ``intentions/check`` for many pairs of services, for the web UI (Lictor extension)."""

from collections.abc import Sequence
from typing import TypedDict

from aiohttp import web

from node.api.http.endpoints.intention_drafts import drafts_of
from node.api.http.endpoints.intentions import IntentionBody, peer_intentions
from node.api.http.requests.context import FILTER, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.api.http.writes.writing import body_as
from node.backend.fairness.scheduler import pause
from node.observability.traffic.simulate import changed
from proxy.authz import Policy, compile_policy
from proxy.authz.other_spellings import destination_of
from proxy.authz.overrides import instance_overrides
from proxy.authz.verdict import verdict_of
from raftstate.model.rows.intention import WILDCARD, Intention, as_written
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import name_key
from raftstate.model.wire import Wire

PAIRS_MAX = 1000

routes = Routes("mesh", read=FILTER, write=FILTER)


class VerdictsBody(Wire, frozen=True):
    """``Intentions`` and ``Delete`` are a change to assume, as in ``mesh/simulate``."""

    pairs: tuple[tuple[str, str], ...] = ()
    """Each source and destination, named as in ``mesh/traffic``."""
    intentions: tuple[IntentionBody, ...] = ()
    delete: tuple[str, ...] = ()


class PairVerdict(TypedDict):
    """``Verdict`` is as in ``intentions/check``. ``Intention`` and ``Overrides`` are IDs."""

    Verdict: str
    Allowed: bool
    """Whether a connection is accepted unless one of the ``Overrides`` applies."""
    Intention: str
    """The one that decides; empty if the default does."""
    Overrides: list[str]
    """Those that decide otherwise for some instances."""


@routes.add("PUT", "/v1/mesh/verdicts", body=VerdictsBody, response=list[PairVerdict])
async def verdicts(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Decide each pair by the intentions that the token may read. It changes nothing, and works without a leader.

    The result for an intention with ``Ports`` is about those ports.
    """
    body = await body_as(ctx, request, VerdictsBody)
    if len(body.pairs) > PAIRS_MAX:
        raise BadRequest(f"Pairs may have at most {PAIRS_MAX} items: send several requests")
    has_leader = ctx.backend.contact().known_leader
    stored = await ctx.backend.query("intentions.list", {}, mode="default" if has_leader else "stale")
    by_destination: dict[str, list[Intention]] = {}
    for row in changed(stored.decode(list[Intention]), await drafts_of(ctx, body.intentions), body.delete):
        by_destination.setdefault(name_key(destination_of(row)[0]), []).append(as_written(row))
    sources: dict[str, set[str]] = {}
    for source, service in body.pairs:
        sources.setdefault(service, set()).add(source)
    results = {}
    for service, names in sources.items():
        rows = [*by_destination.get(name_key(service), ()), *by_destination.get(WILDCARD, ())]
        policy = compile_policy(await _without_unexported(ctx, service, rows), ctx.default_allow)
        of_instances = [row for row in rows if row.source_service or row.destination_service]
        for name in names:
            await pause()
            results[name, service] = _verdict(policy, of_instances, Identity.named(name), service)
    return json_response([results[pair] for pair in body.pairs], headers=filtered_by_acls(stored.filtered))


async def _without_unexported(ctx: Context, service: str, rows: list[Intention]) -> list[Intention]:
    """Omit the intentions from the peers to which a service is not exported."""
    if service == WILDCARD or not any(row.source_peer for row in rows):
        return rows
    peers = {row.source_peer for row in await peer_intentions(ctx, service, WILDCARD)}
    return [row for row in rows if not row.source_peer or row.source_peer in peers]


def _verdict(policy: Policy, of_instances: Sequence[Intention], source: Identity, service: str) -> PairVerdict:
    general = policy.decide(source, service, "")
    overrides = instance_overrides(policy, of_instances, source, service, "")
    return {
        "Verdict": verdict_of(general, overrides),
        "Allowed": general.allowed,
        "Intention": general.intention.id if general.intention else "",
        "Overrides": [item.intention.id for item in overrides if item.intention],
    }
