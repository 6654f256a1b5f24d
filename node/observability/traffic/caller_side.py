"""The traffic of services whose sidecars do not report the calls that they allow, as with Envoy, or that are in
another cluster. Pure.

The callers' own counts of HTTP requests are used instead. Rejections and audited calls still come from the
destination.
"""

from collections.abc import Iterator, Sequence

import msgspec

from node.backend.protocol.reports import AgentTraffic, PairTraffic, SidecarState
from raftstate.model.proxy.observations import INBOUND
from raftstate.model.values.latency import NO_LATENCY


def reports_calls(proxy: SidecarState) -> bool:
    """Whether a proxy reports the calls that it allows. Also true if it is not ready, because it then gets none."""
    return proxy.counts_admitted or proxy.report_pending or not proxy.ready


def pairs_by_key(reports: Sequence[AgentTraffic]) -> dict[tuple[str, str], list[PairTraffic]]:
    """Group the traffic rows by (source, destination), without counting any call twice."""
    proxies = [proxy for report in reports for proxy in report.sidecars]
    unreported = {proxy.service for proxy in proxies if not reports_calls(proxy)}
    local = {proxy.service for proxy in proxies}
    unreported |= {row.route for proxy in proxies for row in proxy.outbound if "@" in row.route} - local
    pairs: dict[tuple[str, str], list[PairTraffic]] = {}
    for proxy in proxies if unreported else ():
        for pair in _outbound_pairs(proxy, unreported):
            pairs.setdefault((pair.source, pair.destination), []).append(pair)
    counted_by_callers = set(pairs)
    for report in reports:
        for pair in report.pairs:
            key = (pair.source, pair.destination)
            pairs.setdefault(key, []).append(_without_calls(pair) if key in counted_by_callers else pair)
    return pairs


def _outbound_pairs(proxy: SidecarState, destinations: set[str]) -> Iterator[PairTraffic]:
    streaks = proxy.observations.failures if proxy.observations is not None else ()
    latest = {
        streak.destination: streak
        for streak in sorted(streaks, key=lambda item: item.last)
        if streak.direction != INBOUND and streak.status >= 500
    }
    for row in proxy.outbound:
        if row.route in destinations and row.calls:
            streak = latest.get(row.route)
            yield PairTraffic(
                proxy.service,
                row.route,
                "http",
                calls=row.calls,
                errors=row.errors,
                calls_per_s=row.calls_per_s,
                errors_per_s=row.errors_per_s,
                latency=row.latency,
                fine_latency=row.fine_latency,
                last_call=row.last_call,
                last_error=row.last_error,
                # Not streak.sample, which would reveal the path of a request.
                failed_by=f"{streak.status} {streak.reason}" if streak else "",
                failure_reason=streak.reason if streak else "",
            )


def _without_calls(pair: PairTraffic) -> PairTraffic:
    """Remove the calls that the caller has counted too: audited ones, and those to instances without Envoy."""
    return msgspec.structs.replace(
        pair,
        calls=0,
        errors=0,
        calls_per_s=0.0,
        errors_per_s=0.0,
        latency=(),
        fine_latency=NO_LATENCY,
        recent_calls=0,
        recent_errors=0,
    )
