"""How long a service's calls wait, now and in the last hour. Pure: the time is passed in.

Each report of an agent has the last seconds of its proxies. The history treats them as a sample of the time since the
previous report. So a report that is lost or repeated does not distort the means.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from operator import add

import msgspec

from node.backend.protocol.reports import AgentTraffic, GetWaits, PairTraffic, SidecarState
from node.observability.traffic.history import STEP_S, STEPS
from node.observability.traffic.ledger import REPORT_GAP_S_MAX
from raftstate.model.proxy.waits import Waits, WaitWindow
from raftstate.model.values.latency import NO_LATENCY, Histogram
from raftstate.model.wire import Wire, from_msgpack

SERIES_MAX = 40_000
"""A pair has a series for each end, of about 1.1 KB."""
_RING = array("f", [0.0]) * STEPS
"""A series has a ring buffer for each value in `Steps`. The third is omitted until it is needed, which is rare."""

type Steps = dict[int, tuple[float, ...]]
"""By Unix time divided by `STEP_S`: the calls, their seconds, and the part of those seconds that the mesh has added.

That part is the failed attempts at the caller, and the injected delays at the destination.
"""


class ProxyWaits(Wire, frozen=True):
    """The last seconds of one proxy."""

    node: str
    instance: str
    age_s: float
    window: WaitWindow | None
    """Only the rows of the service in question. None if the proxy does not report them."""


class ServiceWaits(Wire, frozen=True):
    """The result of `GetWaits`."""

    proxies: tuple[ProxyWaits, ...] = ()
    sent: dict[str, Steps] = {}
    """By destination."""
    received: Steps = {}
    received_from_caller: Steps = {}
    unreachable_servers: int = 0


class _Service(msgspec.Struct):
    """The series by the service at the other end."""

    newest: int
    sent: dict[str, array[float]] = {}
    received: dict[str, array[float]] = {}

    def advance(self, step: int) -> None:
        for skipped in range(max(self.newest, step - STEPS) + 1, step + 1):
            for series in (*self.sent.values(), *self.received.values()):
                for position in range(skipped % STEPS, len(series), STEPS):
                    series[position] = 0.0
        self.newest = max(self.newest, step)

    def total_received(self) -> list[float]:
        """Return the sum of all callers' series."""
        return [sum(column) for column in zip_longest(*self.received.values(), fillvalue=0.0)]

    def drop_idle_series(self) -> int:
        """Return how many were dropped."""
        idle = [(side, peer) for side in (self.sent, self.received) for peer in side if not any(side[peer])]
        for side, peer in idle:
            del side[peer]
        return len(idle)

    def steps(self, series: Sequence[float] | None, current: int) -> Steps:
        """Return the steps that have ended and had calls."""
        if not series:
            return {}
        numbers = range(max(self.newest, current) - STEPS + 1, min(self.newest + 1, current))
        return {step: (*series[step % STEPS :: STEPS], 0.0)[:3] for step in numbers if series[step % STEPS]}


class WaitHistory:
    """One server's record. All times are Unix times."""

    def __init__(self) -> None:
        self._services: dict[str, _Service] = {}
        self._series_count = 0
        self._swept_step = 0

    def record(self, report: AgentTraffic, gap_s: float, now: float) -> None:
        """Record a report that has arrived ``gap_s`` after the agent's previous one."""
        step = int(now // STEP_S)
        self._sweep(step)
        gap_s = min(gap_s, REPORT_GAP_S_MAX)
        in_step_s = min(gap_s, now % STEP_S)
        for proxy in report.sidecars:
            window = _window_of(proxy, proxy.waits_age_s)
            if window is None or window.elapsed_s <= 0:
                continue
            shares = {step - 1: (gap_s - in_step_s) / window.elapsed_s, step: in_step_s / window.elapsed_s}
            for row in window.rows:
                if row.ended.counts and (series := self._series_of(row, step)) is not None:
                    _add(series, row, shares)

    def _series_of(self, row: Waits, step: int) -> array[float] | None:
        service = self._services.get(_owner(row)) or _Service(step)
        if step < service.newest - 1:
            return None  # the clock was set back
        service.advance(step)
        side = service.received if row.is_inbound else service.sent
        peer = row.source if row.is_inbound else row.destination
        if peer not in side and self._series_count < SERIES_MAX:
            side[peer] = _RING * 2
            self._series_count += 1
            self._services[_owner(row)] = service
        return side.get(peer)

    def _sweep(self, step: int) -> None:
        """Drop the series that have been idle for an hour. Each service has its turn once in an hour."""
        if step == self._swept_step:
            return
        self._swept_step = step
        for name in list(self._services)[step % STEPS :: STEPS]:
            service = self._services[name]
            service.advance(step)
            self._series_count -= service.drop_idle_series()
            if not (service.sent or service.received):
                del self._services[name]

    def part(self, rpc: GetWaits, proxies: Iterable[ProxyWaits], now: float) -> ServiceWaits:
        """Return this server's part of the result."""
        step = int(now // STEP_S)
        service = self._services.get(rpc.service) or _Service(step)
        sent = {name: service.steps(service.sent.get(name), step) for name in rpc.callees or service.sent}
        if rpc.callees:
            return ServiceWaits(tuple(proxies), sent)
        from_caller = service.steps(service.received.get(rpc.caller), step)
        return ServiceWaits(tuple(proxies), sent, service.steps(service.total_received(), step), from_caller)

    def received(self, name: str, now: float) -> Steps:
        """Return the calls to a service from all callers, including the step that has not ended."""
        service = self._services.get(name)
        return service.steps(service.total_received(), int(now // STEP_S) + 1) if service else {}


def _add(series: array[float], row: Waits, shares: dict[int, float]) -> None:
    added_s = row.injected_s if row.is_inbound else row.retried_s
    if added_s and len(series) == 2 * STEPS:
        series.extend(_RING)
    values = row.ended.total, row.ended.total_s, added_s
    for step, share in shares.items():
        if share > 0:
            for position, value in zip(range(step % STEPS, len(series), STEPS), values, strict=False):
                series[position] += value * share


def _owner(row: Waits) -> str:
    """Return the service for which a row was measured. At a terminating gateway, that is an external service."""
    return row.destination if row.is_inbound else row.source


def _window_of(proxy: SidecarState, age_s: float) -> WaitWindow | None:
    if not proxy.waits or age_s > REPORT_GAP_S_MAX:
        return None
    try:
        return from_msgpack(proxy.waits, WaitWindow)
    except ValueError, RecursionError:
        return None


def proxy_waits(node: str, report: AgentTraffic, report_age_s: float, service: str) -> Iterator[ProxyWaits]:
    """Yield the running proxies of a service in an agent's report."""
    for proxy in report.sidecars:
        serves = proxy.service == service or any(item.service == service for item in proxy.external)
        if not serves or proxy.connected is False or proxy.report_pending:
            continue
        age_s = report_age_s + proxy.waits_age_s
        if (window := _window_of(proxy, age_s)) is not None:
            window = WaitWindow(window.elapsed_s, tuple(row for row in window.rows if _owner(row) == service))
        instance = proxy.instance if proxy.service == service else ""
        yield ProxyWaits(node, instance, age_s, window)


def tcp_waits_for(proxy: SidecarState, service: str) -> Iterator[tuple[Waits, float]]:
    """Yield a proxy's TCP calls to a service that have ended, at either end, with the length of their window."""
    if service.encode() not in proxy.waits:  # saves decoding the windows of most proxies
        return
    window = _window_of(proxy, proxy.waits_age_s) or WaitWindow()
    for row in window.rows:
        if row.is_tcp and row.destination == service and row.ended.counts:
            yield row, window.elapsed_s


def merged_parts(parts: Sequence[ServiceWaits | None]) -> ServiceWaits:
    """Sum the parts of all servers. A part is None if its server has not responded."""
    known = list(filter(None, parts))
    proxies: list[ProxyWaits] = []
    nodes: dict[str, int] = {}
    listed = ((proxy, number) for number, part in enumerate(known) for proxy in part.proxies)
    for proxy, number in sorted(listed, key=lambda item: item[0].age_s):
        if nodes.setdefault(proxy.node, number) == number:  # an agent that has changed servers has a report on both
            proxies.append(proxy)
    callees = {name for part in known for name in part.sent}
    return ServiceWaits(
        tuple(proxies),
        {name: _summed(part.sent.get(name, {}) for part in known) for name in callees},
        _summed(part.received for part in known),
        _summed(part.received_from_caller for part in known),
        len(parts) - len(known),
    )


def _summed(parts: Iterable[Steps]) -> Steps:
    total: Steps = {}
    for part in parts:
        for step, values in part.items():
            total[step] = tuple(map(add, total[step], values, strict=True)) if step in total else values
    return total


def with_tcp_waits(pairs: Iterable[PairTraffic], windows: Iterable[WaitWindow]) -> tuple[PairTraffic, ...]:
    """Add the waits that the destinations' proxies have measured to the pairs that have no HTTP latency."""
    waits: dict[tuple[str, str], Histogram] = {}
    for row in (row for window in windows for row in window.rows if row.is_inbound and row.is_tcp):
        key = (row.source, row.destination)
        waits[key] = waits.get(key, NO_LATENCY).plus(row.ended)
    return tuple(
        msgspec.structs.replace(pair, tcp_waits=waits[pair.source, pair.destination])
        if pair.protocol == "tcp" and (pair.source, pair.destination) in waits
        else pair
        for pair in pairs
    )
