"""The rows of a prediction for the calls through a wildcard to hosts that have their own ``Destination``."""

import time
from collections.abc import Iterable, Iterator

from node.api.http.reads.call_evidence import call_evidence
from node.api.http.reads.call_viewer import HIDDEN, Viewer
from node.api.http.requests.context import Context
from node.backend.fairness.scheduler import batches
from node.backend.protocol.call_rpcs import RememberedPair
from node.backend.selection.gateways import entries_of
from node.observability.traffic.merge import time_text
from node.observability.traffic.proposal import Proposal
from node.observability.traffic.simulate import DEPENDS, Effect, changed, with_id
from node.observability.traffic.wildcard_calls import WildcardChange, has_wildcards
from raftstate.model.rows.intention import WILDCARD, Intention


async def with_hidden_rules(ctx: Context, proposal: Proposal) -> Proposal | None:
    """Add the entries and intentions that the token cannot read; None if there is no wildcard. Raises NodeError."""
    entries = proposal.entries_before if ctx.reader is None else await entries_of(ctx.unfiltered)
    if not has_wildcards(entries):
        return None
    if ctx.reader is None:
        return proposal
    stored = (await ctx.unfiltered.query("intentions.list", {})).decode(list[Intention])
    visible = {row.id for row in proposal.before}
    rows = [row for row in stored if row.id not in visible]
    hidden = {key: entry for key, entry in entries.items() if key not in proposal.entries_before}
    after = changed(rows, proposal.after, ())
    return Proposal([*rows, *proposal.before], after, entries, {**hidden, **proposal.entries_after})


async def wildcard_effects(viewer: Viewer, change: WildcardChange, since: float, proposal: Proposal) -> list[Effect]:
    """Return a row for each service that may begin to deny such calls. Raises NodeError."""
    if not change.services:
        return []
    ctx = viewer.ctx
    known = await call_evidence(ctx, change.services, ())
    pairs = [pair for pair in known.pairs if pair.destination in change.services and viewer.sees(pair)]
    effects: list[Effect] = []
    async for batch in batches([pair for pair in pairs if pair.calls and pair.last_call >= since]):
        effects += _of_pairs(viewer, change, batch, proposal.subject)
    doubts: dict[tuple[str, bool], Effect] = {}
    for gap in (gap for gap in viewer.gaps(known, since, time.time()) if gap.service in change.services):
        async for sources in batches(list(filter(gap.hides, change.sources()))):
            for owner, _ in (item for source in sources for item in change.exclusions(source, gap.service)):
                doubts.setdefault((owner, gap.is_acceptable), gap._replace(service=owner).effect(proposal.subject))
    return [*effects, *viewer.anonymized(list(doubts.values()))]


def _of_pairs(
    viewer: Viewer, change: WildcardChange, pairs: Iterable[RememberedPair], subject: object
) -> Iterator[Effect]:
    for pair in pairs:
        for owner, host in change.exclusions(pair.source, pair.destination):
            reason = (
                f"it may call {host} through the wildcard of {pair.destination}, whose hosts are not recorded: "
                f"allow it to call {owner} without permissions or a JWT, or check that it does not use that host"
            )
            if viewer.sees_service(owner):
                effect = Effect(pair.source, owner, DEPENDS, "", "", pair.calls, time_text(pair.last_call), reason)
                yield with_id(effect, (pair.source, subject))
            else:
                yield Effect(pair.source, WILDCARD, DEPENDS, "", "", 0, "", HIDDEN)
