"""The rows of a prediction for the changed fields that it cannot judge, and for targets without healthy instances."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from node.api.http.reads.call_viewer import Viewer
from node.backend.fairness.scheduler import batches, pause
from node.backend.protocol.call_rpcs import RememberedPair, ServiceEvidence
from node.backend.selection.proxy_settings import endpoints_of
from node.observability.traffic.findings import Calls, ChangedEntries, Finding
from node.observability.traffic.merge import time_text
from node.observability.traffic.rerouting import may_match
from node.observability.traffic.simulate import DEPENDS, Effect, Gap, with_id
from raftstate.entries.references import EntryKey
from raftstate.model.proxy.plan import Target
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.rows.intention import WILDCARD
from raftstate.model.values.filter import BadFilter
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import name_key
from raftstate.model.values.wording import join_names

TEXTS_MAX = 4
_HIDDEN_INSTANCES = "the token cannot read all instances of a new target: it needs service:read and node:read"
_REMEDY = "correct that, or check that the calls still work and accept this row"


async def without_healthy_targets(viewer: Viewer, findings: Sequence[Finding]) -> list[Finding]:
    """Drop the findings about healthy targets, and give the others their text. Raises NodeError."""
    problems: dict[Target | None, str] = {}
    remaining = []
    async for batch in batches(findings):
        for finding in batch:
            if finding.target is not None and finding.target not in problems:
                problems[finding.target] = await _problem_of(viewer, finding.target)
            if text := problems.get(finding.target, finding.text):
                remaining.append(finding._replace(text=text))
    return remaining


async def _problem_of(viewer: Viewer, target: Target) -> str:
    """Return why a target may not serve calls; empty if it has a healthy instance."""
    if target.cluster:
        return f"the instances of {target.description} are not checked"
    if not viewer.sees_service(target.service):
        return _HIDDEN_INSTANCES
    ctx = viewer.ctx
    result = await ctx.backend.query("health.connect", {"service": target.service}, mode="stale")
    async for rows in batches(result.decode(list[InstanceHealth])):
        try:
            if any(endpoint.healthy for endpoint in endpoints_of(rows, target)):
                return ""
        except BadFilter:
            break
    return _HIDDEN_INSTANCES if result.filtered else f"{target.description} has no healthy instance"


class Observed(NamedTuple):
    """A pair that has made calls within the period."""

    pair: RememberedPair
    requests: Sequence[tuple[str, str]]
    """Their methods and paths, which are empty if they are unknown."""


class _Row:
    """What some changed entries may do to the calls to one service."""

    def __init__(self) -> None:
        self.texts: set[str] = set()
        self.pairs: dict[str, RememberedPair] = {}
        """By source."""


class FindingRows:
    """Collects the findings that reach calls. There is one row for each destination and set of changed entries."""

    def __init__(self, findings: Iterable[Finding], services: Mapping[str, ServiceEvidence]) -> None:
        self._services = services
        self._rows: dict[tuple[str, tuple[EntryKey, ...]], _Row] = {}
        self._missing: dict[str, Effect] = {}
        self._by_destination: dict[str, list[Finding]] = {}
        self._by_source: dict[str, list[Finding]] = {}
        """Those for all destinations. An empty source stands for all."""
        for finding in findings:
            calls = finding.calls
            if calls.is_unrecorded:
                self._add(calls.destination or WILDCARD, finding)
            elif calls.destination:
                self._by_destination.setdefault(name_key(calls.destination), []).append(finding)
            else:
                self._by_source.setdefault(name_key(calls.source), []).append(finding)

    def needs_paths(self, service: str) -> bool:
        """Whether a service's recorded requests can rule out a finding."""
        return any(finding.calls.matches for finding in self._by_destination.get(name_key(service), ()))

    async def add_calls(self, observed: Observed) -> None:
        """Add the findings that reach a pair's calls."""
        pair = observed.pair
        caller = Identity.named(pair.source)
        own = self._by_destination.get(name_key(pair.destination), ())
        for finding in chain(own, *(self._by_source.get(key, ()) for key in ("", name_key(caller.service)))):
            calls = finding.calls
            is_reached = _is_from(calls, caller) and self._is_to(calls, pair.destination)
            if is_reached and any(may_match(calls.matches, calls.unless, *request) for request in observed.requests):
                self._add(pair.destination, finding).pairs[pair.source] = pair
            await pause()

    async def add_gap(self, gap: Gap, may_call: Callable[[str, str], bool]) -> None:
        """Add the findings that may reach the calls which a gap hides."""
        for finding in chain(self._by_destination.get(name_key(gap.service), ()), *self._by_source.values()):
            await pause()
            source = finding.calls.source
            if not self._is_to(finding.calls, gap.service):
                continue
            if source and not (gap.hides(source) and may_call(source, gap.service)):
                continue
            if gap.is_acceptable:
                self._add(gap.service, finding)
            else:
                self._missing.setdefault(gap.service, gap.effect(None))

    def _is_to(self, calls: Calls, service: str) -> bool:
        has_sidecar = service in self._services and bool(self._services[service].instances)
        return name_key(service) not in calls.excluded and not (calls.only_external and has_sidecar)

    def _add(self, destination: str, finding: Finding) -> _Row:
        row = self._rows.setdefault((destination, finding.entries), _Row())
        row.texts.add(finding.text)
        return row

    async def effects(self, viewer: Viewer, change: ChangedEntries) -> list[Effect]:
        """Return the rows."""
        effects = []
        for (destination, entries), row in sorted(self._rows.items(), key=lambda item: item[0]):
            await pause()
            effect = _effect(destination, entries, row)
            effects.append(effect if _HIDDEN_INSTANCES in row.texts else with_id(effect, change.digests(entries)))
        return [*effects, *viewer.anonymized(list(self._missing.values()))]


def _is_from(calls: Calls, caller: Identity) -> bool:
    if calls.only_peers:
        return bool(caller.peer)
    return not calls.source or (not caller.peer and name_key(caller.service) == name_key(calls.source))


def _effect(destination: str, entries: Iterable[EntryKey], row: _Row) -> Effect:
    objects = join_names(f"{kind} {name}" for kind, name in entries)
    reason = f"{objects}: {'; '.join(_abridged(sorted(row.texts)))}: {_REMEDY}"
    pairs = row.pairs.values()
    source = next(iter(row.pairs)) if len(pairs) == 1 else WILDCARD
    last_call = time_text(max((pair.last_call for pair in pairs), default=0.0))
    return Effect(source, destination, DEPENDS, "", "", sum(pair.calls for pair in pairs), last_call, reason)


def _abridged(texts: Sequence[str]) -> Iterator[str]:
    yield from texts[:TEXTS_MAX]
    if len(texts) > TEXTS_MAX:
        yield f"and {len(texts) - TEXTS_MAX} more"
