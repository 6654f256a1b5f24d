"""Sums what all agents report about the subsets, instances and routes of a service, in slices.

Routes that differ only in hosts, or in the values of headers and parameters, share a row. The calls since a proxy's
last report are lost when it stops or loses its agent.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

import msgspec

from node.backend.fairness.scheduler import batches, pause
from node.backend.protocol.reports import AgentTraffic, RecentBreakdown
from node.observability.traffic.uncounted import UncountedCaller
from raftstate.model.proxy.breakdown import BY_INSTANCE, BY_ROUTE, BY_SUBSET, NAMES_MAX, OTHERS
from raftstate.model.values.latency import summed_latency
from raftstate.model.values.outcomes import Outcomes
from raftstate.model.wire import Wire

PodIdentities = Callable[[str], Collection[str] | None]
"""Returns the identities of the pods behind a mesh name; None if that is not a Kubernetes Service."""
_LATENCY_WEIGHT_S = 1000.0
"""Histograms are scaled to this period, because the proxies' own periods differ."""


class Figures(Wire, frozen=True):
    """The recent calls to one subset, instance or route. Latencies are 0 if none were measured."""

    name: str
    calls_per_second: float
    errors_per_second: float
    client_errors_per_second: float
    p50_ms: float
    p99_ms: float


class ServiceBreakdown(Wire, frozen=True):
    """``/v1/mesh/breakdown``: the attempts of a service's callers in the last ten seconds."""

    subsets: tuple[Figures, ...] = ()
    instances: tuple[Figures, ...] = ()
    routes: tuple[Figures, ...] = ()
    uncounted: tuple[UncountedCaller, ...] = ()
    silent: tuple[str, ...] = ()
    """The nodes whose agents have not reported recently."""
    pending: bool = False
    """Whether reports may still be on their way, because nobody had asked about this service."""


class NodeCounts(NamedTuple):
    """The calls from one node to each named subset of a service."""

    since: float
    """When its agent started to count from zero, as Unix time."""
    age_s: float
    """How long ago it reported them."""
    subsets: dict[str, Outcomes]


class SubsetReports(NamedTuple):
    """The totals of a service's subsets by node, and what they lack."""

    nodes: dict[str, NodeCounts]
    silent: tuple[str, ...] = ()
    uncounted: tuple[UncountedCaller, ...] = ()


class _Sample(NamedTuple):
    outcomes: Outcomes
    elapsed_s: float


def node_counts(report: AgentTraffic, service: str, age_s: float) -> NodeCounts:
    """Return the part of an agent's report that is about one service's subsets."""
    subsets = {row.name: row.outcomes for row in report.subset_totals if row.service == service}
    return NodeCounts(report.since, age_s, subsets)


async def breakdown_of(reports: Iterable[AgentTraffic], service: str) -> ServiceBreakdown:
    """Return a service's three tables."""
    proxies = (proxy for report in reports for proxy in report.sidecars)
    parts = [part for proxy in proxies for part in proxy.breakdowns if part.service == service]
    return ServiceBreakdown(
        subsets=await _table(parts, BY_SUBSET),
        instances=await _table(parts, BY_INSTANCE),
        routes=await _table(parts, BY_ROUTE),
    )


async def kubernetes_services(reports: Iterable[AgentTraffic], identities_of: PodIdentities) -> list[dict[str, Any]]:
    """Return the `Figures` of each Kubernetes Service that has calls."""
    parts: dict[str, list[RecentBreakdown]] = {}
    for proxy in (proxy for report in reports for proxy in report.sidecars):
        for part in proxy.breakdowns:
            parts.setdefault(part.service, []).append(part)
    rows = []
    for name in sorted(parts):
        if identities_of(name) is not None:
            subsets = await _samples(parts[name], BY_SUBSET)
            samples = [sample for group in subsets.values() for sample in group]
            rows.append(msgspec.to_builtins(await _figures(name, samples)))
    return rows


async def _samples(parts: Sequence[RecentBreakdown], by: str) -> dict[str, list[_Sample]]:
    samples: dict[str, list[_Sample]] = {}
    async for batch in batches(parts):
        for part in batch:
            for row in (row for row in part.rows if row.by == by):
                samples.setdefault(row.name, []).append(_Sample(row.outcomes, max(1e-3, part.elapsed_s)))
    return samples


async def _table(parts: Sequence[RecentBreakdown], by: str) -> tuple[Figures, ...]:
    """Return the rows by name. If there are too many, those with the most errors and calls keep their own."""
    samples = await _samples(parts, by)
    others = samples.pop(OTHERS, [])
    rows = [await _figures(name, group) for name, group in samples.items()]
    rows.sort(key=lambda row: (-row.errors_per_second, -row.calls_per_second))
    others += (sample for row in rows[NAMES_MAX:] for sample in samples[row.name])
    named = tuple(sorted(rows[:NAMES_MAX], key=lambda row: (not row.name, row.name)))
    return (*named, await _figures(OTHERS, others)) if others else named


async def _figures(name: str, samples: Sequence[_Sample]) -> Figures:
    await pause()
    subtotals = [
        summed_latency(item.latency.scaled(_LATENCY_WEIGHT_S / elapsed_s) for item, elapsed_s in batch)
        async for batch in batches(samples)
    ]
    latency = summed_latency(subtotals)
    return Figures(
        name,
        round(sum(item.calls / elapsed_s for item, elapsed_s in samples), 3),
        round(sum(item.errors / elapsed_s for item, elapsed_s in samples), 3),
        round(sum(item.client_errors / elapsed_s for item, elapsed_s in samples), 3),
        latency.quantile_ms(0.5),
        latency.quantile_ms(0.99),
    )
