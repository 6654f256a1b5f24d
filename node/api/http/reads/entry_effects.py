"""The rows of a prediction for changed routes, gateways, protocols, request normalization and JWT providers."""

from __future__ import annotations

import time
from collections.abc import Iterator

from node.api.http.reads.call_evidence import call_evidence, calls_with_paths
from node.api.http.reads.call_viewer import Viewer
from node.api.http.requests.context import Context
from node.backend.fairness.scheduler import batches
from node.backend.protocol.call_rpcs import RememberedPair
from node.observability.traffic.decisions import Rules
from node.observability.traffic.entry_changes import EntryChange, EntryDoubts
from node.observability.traffic.gateway_changes import gateways_of
from node.observability.traffic.merge import seen_pair
from node.observability.traffic.proposal import Proposal
from node.observability.traffic.recent_calls import is_recent, requests_since
from node.observability.traffic.simulate import DEPENDS, Effect, Evidence
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.mesh import normalization_of
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.model.rows.intention import WILDCARD
from raftstate.model.values.name_case import name_key


async def entry_change(proposal: Proposal, datacenter: str) -> EntryChange:
    """Compare the entries, including the plans that they result in."""
    change = EntryChange(proposal.entries_before, proposal.entries_after, datacenter)
    async for services in batches(change.routed):
        for service in services:
            change.compare_plans(service)
    return change


def hidden_gateway_effects(ctx: Context, proposal: Proposal) -> Iterator[Effect]:
    """Yield a row for each changed gateway whose stored entries the token cannot read, and so cannot compare."""
    before = proposal.entries_before
    after = proposal.entries_after
    keys = [] if before is after else [key for key in {*before, *after} if before.get(key) != after.get(key)]
    terminating = {name for kind, name in keys if kind == TERMINATING_GATEWAY.name}
    for name in sorted(gateways_of(keys, before, after) | terminating):
        hides_routes = (API_GATEWAY.name, name) in after and not ctx.may_read("mesh", "")
        if hides_routes or not ctx.may_read("service", name):
            reason = f"the token cannot read the entries of {name}: use one with mesh:read, and service:read on it"
            yield Effect(name, WILDCARD, DEPENDS, "", "", 0, "", reason)


async def entry_effects(
    viewer: Viewer, change: EntryChange, rules: tuple[Rules, Rules], since: float, *, ignores_audit: bool
) -> list[Effect]:
    """Return a row for each observed call that the entries may cause to be denied. Raises NodeError."""
    ctx = viewer.ctx
    callers = {row.source_service for side in rules for row in side.intentions} - {""}
    known = await call_evidence(ctx, None, callers)
    evidence = Evidence(
        known.callers | {name: service.instances for name, service in known.services.items()},
        since=since,
        normalization=normalization_of(rules[0].entries.get(("mesh", "mesh"))),
        ignores_audit=ignores_audit,
    )
    doubts = EntryDoubts(change, *rules, evidence, viewer.sees_service)
    rerouted = {
        pair.destination
        for pair in filter(viewer.sees, known.pairs)
        if name_key(pair.destination) in change.plans or change.gateway_of(pair.source)
    }
    detailed = await calls_with_paths(ctx, viewer.origin, rerouted)
    pairs = [pair for pair in known.pairs if pair.destination not in detailed]
    pairs += (pair for rows in detailed.values() for pair in rows)
    open_pairs = set(known.open)
    effects: list[Effect] = []
    async for batch in batches([pair for pair in pairs if pair.destination in known.services and viewer.sees(pair)]):
        for pair in batch:
            effects += _of_pair(doubts, pair, since, is_open=(pair.source, pair.destination) in open_pairs)
    unknown: dict[str, Effect] = {}
    async for gaps in batches(list(viewer.gaps(known, since, time.time()))):
        for gap in gaps:
            for source in filter(gap.hides, doubts.sources_of(gap.service)):
                if any(doubts.of_pair(source, gap.service)) or any(doubts.of_request(source, gap.service)):
                    unknown.setdefault(gap.service, Effect(WILDCARD, gap.service, DEPENDS, "", "", 0, "", gap.reason))
    return [*effects, *viewer.anonymized(list(unknown.values()))]


def _of_pair(doubts: EntryDoubts, pair: RememberedPair, since: float, *, is_open: bool) -> Iterator[Effect]:
    seen = seen_pair(pair, is_open=is_open)
    if not is_recent(seen, since):
        return
    names = pair.source, pair.destination
    if reason := next(doubts.of_pair(*names, pair.protocol), ""):
        yield Effect(*names, DEPENDS, "", "", pair.calls, seen["LastCall"], reason)
    unknown = {"Method": "", "Path": "", "LastSeen": seen["LastCall"]}
    for row in requests_since(seen, since) if seen["Requests"] else [unknown]:
        path = row.get("Pattern") or row["Path"]
        if reason := next(doubts.of_request(*names, row["Method"], path), ""):
            yield Effect(*names, DEPENDS, row["Method"], path, pair.calls, row["LastSeen"], reason)
