"""Sums what all agents report about the subsets, instances and routes of a service, in slices.

Routes that differ only in hosts, or in the values of headers and parameters, share a row. The calls since a proxy's
last report are lost when it stops or loses its agent.

For TCP, a call is a connection, and the latency is that of the waits on it. Callers do not count those by subset or
instance. So named subsets have none, and an instance has those that its own proxy has measured.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

import msgspec

from node.backend.fairness.scheduler import batches, pause
from node.backend.protocol.reports import AgentTraffic, RecentBreakdown, SidecarState
from node.observability.traffic.uncounted import UncountedCaller
from node.observability.traffic.waits import tcp_waits_for
from raftstate.model.proxy.breakdown import BY_INSTANCE, BY_ROUTE, BY_SUBSET, NAMES_MAX, OTHERS, instance_name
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
    tcp_only: bool = False
    """Whether the latencies are those of TCP waits, which have no status."""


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


type _Samples = dict[str, list[_Sample]]
"""By the name of a row."""


def node_counts(report: AgentTraffic, service: str, age_s: float) -> NodeCounts:
    """Return the part of an agent's report that is about one service's subsets."""
    subsets = {row.name: row.outcomes for row in report.subset_totals if row.service == service}
    return NodeCounts(report.since, age_s, subsets)


async def breakdown_of(reports: Iterable[tuple[str, AgentTraffic]], service: str) -> ServiceBreakdown:
    """Return a service's three tables. ``reports`` is by node."""
    proxies = [(node, proxy) for node, report in reports for proxy in report.sidecars]
    parts = [part for _, proxy in proxies for part in proxy.breakdowns if part.service == service]
    sent, received = await _tcp_waits(proxies, service)
    subsets = await _samples(parts, BY_SUBSET)
    has_named_subsets = any(name for name in subsets)
    return ServiceBreakdown(
        subsets=await _table(subsets, {} if has_named_subsets else sent),
        instances=await _table(await _samples(parts, BY_INSTANCE), received),
        routes=await _table(await _samples(parts, BY_ROUTE), {}),
    )


async def _tcp_waits(proxies: Sequence[tuple[str, SidecarState]], service: str) -> tuple[_Samples, _Samples]:
    """Return the waits of all callers as one row without a name, and the waits at each instance."""
    sent: _Samples = {}
    received: _Samples = {}
    async for batch in batches(proxies):
        for node, proxy in batch:
            for row, elapsed_s in tcp_waits_for(proxy, service):
                sample = _Sample(Outcomes(latency=row.ended), max(1e-3, elapsed_s))
                if not row.is_inbound:
                    sent.setdefault("", []).append(sample)
                elif proxy.service == service:  # otherwise it is a terminating gateway
                    received.setdefault(instance_name(proxy.instance, node), []).append(sample)
    return sent, received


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


async def _samples(parts: Sequence[RecentBreakdown], by: str) -> _Samples:
    samples: _Samples = {}
    async for batch in batches(parts):
        for part in batch:
            for row in (row for row in part.rows if row.by == by):
                samples.setdefault(row.name, []).append(_Sample(row.outcomes, max(1e-3, part.elapsed_s)))
    return samples


async def _table(samples: _Samples, tcp_waits: _Samples) -> tuple[Figures, ...]:
    """Return the rows by name. If there are too many, those with the most errors and calls keep their own."""
    others = samples.pop(OTHERS, [])
    for name in tcp_waits:  # its calls may use only connections that were open already
        samples.setdefault(name, [])
    rows = [await _figures(name, group, tcp_waits.get(name, ())) for name, group in samples.items()]
    rows.sort(key=lambda row: (-row.errors_per_second, -row.calls_per_second))
    others += (sample for row in rows[NAMES_MAX:] for sample in samples[row.name])
    named = tuple(sorted(rows[:NAMES_MAX], key=lambda row: (not row.name, row.name)))
    return (*named, await _figures(OTHERS, others)) if others else named


async def _figures(name: str, samples: Sequence[_Sample], tcp_waits: Sequence[_Sample] = ()) -> Figures:
    await pause()
    tcp_only = bool(tcp_waits) and not any(item.latency.counts for item, _ in samples)
    subtotals = [
        summed_latency(item.latency.scaled(_LATENCY_WEIGHT_S / elapsed_s) for item, elapsed_s in batch)
        async for batch in batches(tcp_waits if tcp_only else samples)
    ]
    latency = summed_latency(subtotals)
    return Figures(
        name,
        round(sum(item.calls / elapsed_s for item, elapsed_s in samples), 3),
        round(sum(item.errors / elapsed_s for item, elapsed_s in samples), 3),
        round(sum(item.client_errors / elapsed_s for item, elapsed_s in samples), 3),
        latency.quantile_ms(0.5),
        latency.quantile_ms(0.99),
        tcp_only,
    )
