"""The rows of a prediction for changed configuration entries."""

import asyncio
import time
from collections.abc import Iterable, Iterator
from functools import cache, partial
from typing import NamedTuple

from node.api.http.reads.call_evidence import call_evidence, calls_with_paths
from node.api.http.reads.call_viewer import Viewer
from node.api.http.reads.finding_effects import FindingRows, Observed, without_healthy_targets
from node.api.http.requests.context import Context
from node.backend.acl.commands import config_permission
from node.backend.fairness.scheduler import pause
from node.backend.selection.gateways import entries_of
from node.observability.traffic.decisions import Rules
from node.observability.traffic.entry_changes import EntryChange, EntryDoubts
from node.observability.traffic.field_changes import all_findings
from node.observability.traffic.findings import ChangedEntries, Finding
from node.observability.traffic.gateway_changes import gateways_of
from node.observability.traffic.merge import seen_pair
from node.observability.traffic.proposal import Proposal
from node.observability.traffic.recent_calls import is_recent, path_of, requests_since
from node.observability.traffic.simulate import DEPENDS, Effect, Evidence, Gap, Pair, with_id
from raftstate.acl import READ
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.mesh import normalization_of
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.entries.references import KINDS_WITH_REFERENCES, REFERENCED_KINDS, EntryKey, references_of_entry
from raftstate.model.rows.intention import WILDCARD
from raftstate.model.values.name_case import name_key


class ComparedEntries(NamedTuple):
    """What changed entries do in one datacenter."""

    change: EntryChange
    findings: list[Finding]

    @property
    def matters(self) -> bool:
        """Whether any call may be affected."""
        return bool(self.findings) or self.change.matters


async def compare_entries(proposal: Proposal, datacenter: str) -> ComparedEntries:
    """Compare the entries, including the plans that they result in."""
    compare = partial(_compared, proposal, datacenter)
    return compare() if proposal.entries_before is proposal.entries_after else await asyncio.to_thread(compare)


def _compared(proposal: Proposal, datacenter: str) -> ComparedEntries:
    change = EntryChange(proposal.entries_before, proposal.entries_after, datacenter)
    for service in change.routed:
        change.compare_plans(service)
    return ComparedEntries(change, all_findings(change))


def hidden_entry_effects(ctx: Context, change: EntryChange) -> Iterator[Effect]:
    """Yield a row for each change whose stored entries the token cannot read, and so cannot compare."""
    entries = change.entries
    terminating = {name for kind, name in entries.keys if kind == TERMINATING_GATEWAY.name}
    for name in sorted(gateways_of(entries.keys, entries.before, entries.after) | terminating):
        hides_routes = (API_GATEWAY.name, name) in entries.after and not ctx.may_read("mesh", "")
        if hides_routes or not ctx.may_read("service", name):
            reason = f"the token cannot read the entries of {name}: use one with mesh:read, and service:read on it"
            yield Effect(name, WILDCARD, DEPENDS, "", "", 0, "", reason)
    for kind, name in sorted(entries.keys):
        need = config_permission(kind, name, READ)
        if need is not None and not ctx.may_read(need.resource, need.name):
            reason = f"the token cannot read the stored {kind} {name}: use one with {need.resource}:read"
            yield Effect(WILDCARD, WILDCARD, DEPENDS, "", "", 0, "", reason)


async def hidden_user_effects(ctx: Context, entries: ChangedEntries) -> list[Effect]:
    """Return a row for each changed certificate or provider that a hidden gateway uses. Raises NodeError."""
    changed = {key for key in entries.keys if key[0] in REFERENCED_KINDS and entries.differences(key)}
    if not changed or ctx.reader is None:
        return []
    used: set[EntryKey] = set()
    for key, entry in (await entries_of(ctx.unfiltered)).items():
        if key not in entries.before and key[0] in KINDS_WITH_REFERENCES:
            used.update(references_of_entry(key[0], entry))
    remedy = "use one that can read all services"
    reasons = (
        f"the token cannot read a gateway that uses {kind} {name}: {remedy}"
        for kind, name in sorted(changed & used & entries.before.keys())
    )
    return [Effect(WILDCARD, WILDCARD, DEPENDS, "", "", 0, "", reason) for reason in reasons]


async def entry_effects(
    viewer: Viewer, compared: ComparedEntries, rules: tuple[Rules, Rules], since: float, *, ignores_audit: bool
) -> list[Effect]:
    """Return the rows for the calls that the entries may cause to be denied, or to fail. Raises NodeError."""
    ctx = viewer.ctx
    change = compared.change
    callers = {row.source_service for side in rules for row in side.intentions} - {""}
    known = await call_evidence(ctx, None, callers)
    evidence = Evidence(
        known.callers | {name: service.instances for name, service in known.services.items()},
        since=since,
        normalization=normalization_of(rules[0].entries.get(("mesh", "mesh"))),
        ignores_audit=ignores_audit,
    )
    doubts = EntryDoubts(change, *rules, evidence, viewer.sees_service)
    rows = FindingRows(await without_healthy_targets(viewer, compared.findings), known.services)
    rerouted = {
        pair.destination
        for pair in filter(viewer.sees, known.pairs)
        if name_key(pair.destination) in change.plans
        or change.gateway_of(pair.source)
        or rows.needs_paths(pair.destination)
    }
    detailed = await calls_with_paths(ctx, viewer.origin, rerouted)
    pairs = [pair for pair in known.pairs if pair.destination not in detailed]
    pairs += (pair for found in detailed.values() for pair in found)
    hidden_paths = rerouted - detailed.keys()
    open_pairs = set(known.open)
    effects: list[Effect] = []
    for pair in pairs:
        await pause()
        seen = seen_pair(pair, is_open=(pair.source, pair.destination) in open_pairs)
        if pair.destination not in known.services or not viewer.sees(pair) or not is_recent(seen, since):
            continue
        requests = _requests(seen, since)
        effects += await _of_pair(doubts, seen, pair.protocol, requests, hides_paths=pair.destination in hidden_paths)
        await rows.add_calls(Observed(pair, [(method, path) for method, path, _ in requests]))
    unknown: dict[tuple[str, bool], Effect] = {}
    for gap in viewer.gaps(known, since, time.time()):
        await pause()
        await rows.add_gap(gap, doubts.may_call)
        is_unknown = gap.hides_rules and change.affects_permissions
        if effect := gap.effect(None) if is_unknown else _of_gap(doubts, gap):
            unknown.setdefault((gap.service, bool(effect.id)), effect)
    effects += viewer.anonymized(list(unknown.values()))
    return list(dict.fromkeys((*effects, *await rows.effects(viewer, change.entries))))


def _requests(seen: Pair, since: float) -> list[tuple[str, str, str]]:
    """Return the method, path and last time of each request."""
    if not seen["Requests"]:
        return [("", "", seen["LastCall"])]
    rows = requests_since(seen, since)
    return [(row["Method"], path_of(row), row["LastSeen"]) for row in rows]


async def _of_pair(
    doubts: EntryDoubts, seen: Pair, protocol: str, requests: Iterable[tuple[str, str, str]], *, hides_paths: bool
) -> list[Effect]:
    effects = []
    names = seen["Source"], seen["Destination"]
    subject = cache(partial(doubts.subject, *names))
    if reason := next(doubts.of_pair(*names, protocol), ""):
        effects.append(with_id(Effect(*names, DEPENDS, "", "", seen["Calls"], seen["LastCall"], reason), subject()))
    for method, path, last_seen in requests:
        found = doubts.of_request(*names, method, path)
        if doubt := max(found, key=lambda item: item.lacks_evidence, default=None):
            effect = Effect(*names, DEPENDS, method, path, seen["Calls"], last_seen, doubt.reason)
            effects.append(effect if doubt.lacks_evidence or hides_paths else with_id(effect, subject()))
        await pause()
    return effects


def _of_gap(doubts: EntryDoubts, gap: Gap) -> Effect | None:
    subjects = []
    for source in filter(gap.hides, doubts.sources_of(gap.service)):
        found = list(doubts.of_request(source, gap.service))
        if any(item.lacks_evidence for item in found):
            return gap._replace(is_acceptable=False).effect(None)
        if found or any(doubts.of_pair(source, gap.service)):
            subjects.append(doubts.subject(source, gap.service))
    return gap.effect(subjects) if subjects else None
