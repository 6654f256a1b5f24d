"""Finds where the time of slow calls goes, by following the increase from service to service. Pure.

It compares means, because they add up. It does not know which request has caused which call. So it assumes that an
outbound call belongs to a request, unless it outlasts all requests of its caller. Such a call is *background work*.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from node.observability.diagnosis.call_times import Calls, Pair, ServiceTimes, Usual, usual_of, usual_step
from raftstate.model.proxy.waits import LONG_S
from raftstate.model.values.clusters import split_qualified_name
from raftstate.model.wire import Wire

SUSPECT_FACTOR = 1.5
SLOW_FACTOR = 2.0
INCREASE_S_MIN = 0.05
"""Calls are worth watching, or slow, if their mean has grown by the factor and also by this much."""
OUTLIERS = 2
"""Calls are slow only if they also are without this many of the slowest."""
INSTANCE_FACTOR = 3.0
POOL_BUSY_MIN = 0.5
"""With fewer calls in flight on average, even a pool of one connection is mostly free."""
BUCKET_FACTOR = 1.2
"""Two measurements of one call may fall into neighboring buckets."""
REPORT_SKEW_S = 6.0
"""How far apart the last reports of two proxies may be, and so the ages of one open call."""
HOPS_MAX = 32
LISTED_MAX = 5

SERVICE = "service"
NETWORK = "network"
QUEUE = "queue"
RETRIES = "retries"
INJECTED = "injected"
CALLS = "calls"


class Slowness(Wire, frozen=True):
    """How long the calls take, and where their time goes."""

    kind: str = ""
    """``service``, ``network``, ``queue``, ``retries``, ``injected`` or ``calls``. Empty if nothing is blamed."""
    service: str = ""
    caller: str = ""
    """The blame is on the calls from ``caller`` to ``service``."""
    instance: str = ""
    """Set if only one instance of ``service`` is slow."""
    ms: int = 0
    usual_ms: int = 0
    """0 if it is not known."""
    lines: tuple[str, ...] = ()


class Hop(NamedTuple):
    """The calls from one service to another, as the caller sees them."""

    caller: str
    destination: str
    pair: Pair
    """Without background work."""
    usual: Usual | None
    limit_s: float
    """Longer calls are background work."""

    @property
    def increase_s(self) -> float:
        """How much longer than usual a call takes."""
        return self.pair.calls.mean_s - (self.usual.mean_s if self.usual else 0.0)

    def has_grown(self, calls: Calls, factor: float) -> bool:
        """Whether some of its calls take that much longer than usual."""
        usual = self.usual
        return usual is not None and calls.mean_s >= max(factor * usual.mean_s, usual.mean_s + INCREASE_S_MIN)

    @property
    def looks_slow(self) -> bool:
        """Whether the calls are worth watching."""
        recent = (self.pair.calls, self.pair.latest.without_slowest(OUTLIERS))
        return any(self.has_grown(calls, SUSPECT_FACTOR) for calls in recent)

    def times(self) -> str:
        """Describe the usual time and the open calls. The text follows the current time."""
        text = f", usually {_time(self.usual.mean_s)}" if self.usual else "; the usual time is not known yet"
        if waiting := self.pair.calls.waiting.count:
            text += f"; {_calls(waiting)} {'is' if waiting == 1 else 'are'} still waiting"
        return text


class _Upstream(NamedTuple):
    """What one upstream contributes to the requests of a service. The figures are per request."""

    hop: Hop
    calls: float
    usual_calls: float
    total_increase_s: float
    single_increase_s: float
    """The part of that by which one of its calls has slowed."""
    may_fill_pool: bool
    """Whether its calls are slow, and enough are in flight: twice as many as usual, and `POOL_BUSY_MIN`."""


def _time(seconds: float) -> str:
    if seconds >= 0.9995:
        return f"{seconds:.1f} s"
    return f"{seconds * 1000:.0f} ms" if seconds >= 0.002 else f"{seconds * 1000:.1f} ms"


def _calls(count: int) -> str:
    return "1 call" if count == 1 else f"{count} calls"


def _limit_s(requests: Calls) -> float:
    return requests.longest_s * BUCKET_FACTOR if requests.count else math.inf


def _hop(times: ServiceTimes, destination: str, limit_s: float, usual: Usual | None) -> Hop:
    pair = times.sent[destination].within(limit_s)
    if pair.is_tcp and limit_s == math.inf:  # without requests to compare with, idle connections look blocked
        pair = pair.without_open_calls()
    return Hop(times.name, destination, pair, usual, limit_s)


def _uncounted(times: ServiceTimes, hop: Hop) -> Iterator[str]:
    """Describe the long calls that are never blamed."""
    pair = times.sent[hop.destination]
    between = f"from {hop.caller} to {hop.destination}"
    background = pair.calls.beyond(max(hop.limit_s, INCREASE_S_MIN))
    idle = pair.calls.waiting if pair.is_tcp and hop.limit_s == math.inf else Calls()
    for calls, reason in (
        (background, f"longer than any request to {hop.caller}, like background work"),
        (idle, "without a response so far, on connections that may be blocked or idle"),
        (pair.aside, "to endpoints that have not been prompt, like long polls and streams"),
    ):
        if calls.count:
            yield f"not counted: {_calls(calls.count)} of {_time(calls.mean_s)} {between}, {reason}"


def _gap(times: ServiceTimes) -> str:
    """Return why a service's waits are unknown; empty if they are known."""
    if times.gap or times.is_reported:
        return times.gap
    if not times.waits.proxies and split_qualified_name(times.name)[1]:
        return "it is in another cluster"
    return "its proxies do not all report their waits, as with Envoy or an older release"


@dataclass
class Search:
    """One search. Call `follow` with the times of ``hop.destination``, for as long as there is a ``hop``."""

    lines: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """The lines that follow the conclusion."""
    first: Hop | None = None
    hop: Hop | None = None
    blame: Slowness = field(default_factory=Slowness)
    warning: str = ""
    """The first line that describes calls which are slow or are waiting."""
    _seen: set[str] = field(default_factory=set)

    @classmethod
    def start(cls, caller: ServiceTimes, destinations: Iterable[str], *, has_watched: bool) -> Search:
        """Begin with the destination whose calls have slowed most. Nothing is blamed before they were watched."""
        search = cls(_seen={caller.name})
        limit_s = _limit_s(caller.received().calls)
        names = [name for name in destinations if name in caller.sent]
        hops = [_hop(caller, name, limit_s, usual_of(caller.waits.sent.get(name, {}))) for name in names]
        search.notes = [line for hop in hops for line in _uncounted(caller, hop)]
        search.warning = next(iter(search.notes), "")
        if gap := _gap(caller):
            search.notes.append(f"cannot see how long all calls from {caller.name} take: {gap}")
        elif caller.hidden.intersection(destinations):
            search.notes.append(f"cannot see beyond {caller.name}: the token may not read all destinations")
        if hops := [hop for hop in hops if hop.pair.calls.count]:
            search._begin(max(hops, key=lambda hop: (hop.looks_slow, hop.increase_s)), has_watched=has_watched)
        return search

    def _begin(self, hop: Hop, *, has_watched: bool) -> None:
        self.first = hop
        calls = hop.pair.calls
        between = f"from {hop.caller} to {hop.destination}"
        self.lines.append(f"calls {between} take {_time(calls.mean_s)} on average{hop.times()}")
        if hop.looks_slow or calls.waiting.count or calls.mean_s >= LONG_S:
            self.warning = self.lines[0]
        if hop.usual is None:
            self.hop = hop if calls.mean_s >= INCREASE_S_MIN else None
        elif not (has_watched and hop.looks_slow):
            return
        elif hop.pair.latest.count and not hop.has_grown(hop.pair.latest, SUSPECT_FACTOR):
            self.lines.append("the calls of the last seconds were not slow, so nothing is blamed")
        elif not hop.has_grown(calls.without_slowest(OUTLIERS), SLOW_FACTOR):
            self.lines.append("too few calls are slow, or they have slowed too little, to tell where the time goes")
        else:
            self.hop = hop

    def result(self) -> Slowness:
        """Return what was found."""
        first = self.first
        blame = self.blame
        ms = round(first.pair.calls.mean_s * 1000) if first else 0
        usual_ms = max(1, round(first.usual.mean_s * 1000)) if first and first.usual else 0
        lines = (*self.lines, *self.notes[: 2 * LISTED_MAX])
        return Slowness(blame.kind, blame.service, blame.caller, blame.instance, ms, usual_ms, lines)

    def _conclude(self, kind: str, hop: Hop, text: str, instance: str = "") -> None:
        self.lines.append(text)
        self.blame = Slowness(kind, hop.destination, hop.caller, instance)

    def _continue_with(self, hop: Hop) -> None:
        self.lines.append(f"{hop.caller} waits {_time(hop.pair.calls.mean_s)} for {hop.destination}{hop.times()}")
        self.hop = hop if len(self._seen) < HOPS_MAX else None

    def follow(self, times: ServiceTimes) -> None:
        """Examine the destination of the current hop."""
        hop = self.hop
        assert hop is not None
        self.hop = None
        self._seen.add(hop.destination)
        # The calls that are background work for the caller must not hide or explain anything here.
        limit_s = hop.limit_s + (REPORT_SKEW_S if hop.pair.calls.waiting.count else 0.0)
        received = times.received(hop.caller).within(limit_s)
        requests = times.received().within(limit_s)
        if hop.pair.is_tcp and not hop.pair.calls.waiting.count:
            received = received.without_open_calls()
            requests = requests.without_open_calls()
        if hop.usual and hop.pair.retried_s - hop.usual.added_s >= hop.increase_s / 2:
            text = f"{_time(hop.pair.retried_s)} per call go to failed attempts at {hop.destination}, and to retries"
            self._conclude(RETRIES, hop, text)
        elif gap := _gap(times):
            self.lines.append(f"cannot see beyond {hop.destination}: {gap}")
        elif hop.usual is None:
            self._follow_largest_share(times, requests.calls)
        elif not self._ends_before_service(hop, times, received):
            self._look_inside(hop, times, requests.calls)

    def _follow_largest_share(self, times: ServiceTimes, requests: Calls) -> None:
        """Without a usual time, show where most of the time goes now."""
        hops = [_hop(times, name, _limit_s(requests), None) for name in times.sent if name not in self._seen]
        busy = {hop.pair.calls.mean_s * hop.pair.calls.per_s: hop for hop in hops}
        if busy and requests.count and max(busy) >= requests.mean_s * requests.per_s / 3:
            self._continue_with(busy[max(busy)])

    def _ends_before_service(self, hop: Hop, times: ServiceTimes, received: Pair) -> bool:
        """Conclude the search if the time goes between the two applications, or if that cannot be known."""
        name = hop.destination
        sent = hop.pair.calls
        served = received.calls
        usual = usual_of(times.waits.received_from_caller)
        if usual is None or hop.usual is None or not served.count:
            self.lines.append(f"cannot see beyond {name}: its proxies have not timed enough calls from {hop.caller}")
            return True
        usual_s = min(usual.mean_s, hop.usual.mean_s)
        increase_s = served.mean_s - usual_s
        gap_increase_s = min(hop.increase_s - increase_s, sent.mean_s - served.mean_s)
        # A slower destination also fills the caller's queue, and then seems to explain little.
        is_slower = increase_s >= max(INCREASE_S_MIN, usual_s, 0.0 if hop.pair.queued_s else hop.increase_s / 5)
        if is_slower or gap_increase_s < hop.increase_s / 2:
            if received.injected_s - usual.added_s <= max(increase_s, 0.0) / 2:
                return False
            text = f"a request-tests entry delays the calls to {name} by {_time(received.injected_s)} on average"
            self._conclude(INJECTED, hop, text)
        elif hop.pair.queued_s >= gap_increase_s / 2:
            limit = f"{hop.caller}'s limit for {name} (Limits.MaxConnections)"
            self._conclude(QUEUE, hop, f"calls wait {_time(hop.pair.queued_s)} in the queue of {limit}")
        elif _may_lack_calls(hop, times, received):
            self.lines.append(f"cannot see beyond {name}: its proxies have not timed all calls from {hop.caller}")
        else:
            text = f"{name} responds in {_time(served.mean_s)}, so the time goes to the network from {hop.caller}"
            self._conclude(NETWORK, hop, f"{text}, or to a sidecar that lacks CPU time")
        return True

    def _look_inside(self, hop: Hop, times: ServiceTimes, requests: Calls) -> None:
        """Find the upstream that explains a service's increase, or else blame the service."""
        name = hop.destination
        step = usual_step(times.waits.received)
        usual = usual_of(times.waits.received, step) or Usual()
        increase_s = requests.mean_s - usual.mean_s
        if not usual.per_s or increase_s <= 0:
            self.lines.append(f"cannot see beyond {name}: only its calls from {hop.caller} are slower")
            return
        upstreams = [_upstream(times, callee, requests, usual, step) for callee in times.sent]
        upstreams.sort(key=lambda item: -item.single_increase_s)
        slower = [item for item in upstreams if item.hop.has_grown(item.hop.pair.calls, SLOW_FACTOR)]
        busiest = max(upstreams, key=lambda item: item.total_increase_s, default=None)
        unseen = (item for item in upstreams if item.hop.destination not in self._seen)
        if slowest := next((item for item in unseen if _explains(item, increase_s, usual)), None):
            self.notes += (_also(item.hop) for item in slower[:LISTED_MAX] if item is not slowest)
            self._continue_with(slowest.hop)
            return
        self.notes += (_also(item.hop) for item in slower[:LISTED_MAX])
        self.notes += (line for item in upstreams for line in _uncounted(times, item.hop))
        if busiest and _more_calls_explain(busiest, increase_s):
            self._blame_calls(busiest)
        elif times.hidden:
            self.lines.append(f"cannot see beyond {name}: the token may not read all services that it calls")
        elif sum(_possible_increase_s(times, item, requests) for item in upstreams) > increase_s / 2:
            self.lines.append(f"the time may go inside {name} or to the services that it calls; none stands out")
        else:
            proxy = _slow_instance(times, requests, usual)
            text = f"the time goes inside {proxy[1] or name}, or to something that it calls outside the mesh"
            self._conclude(SERVICE, hop, text, proxy[0])

    def _blame_calls(self, upstream: _Upstream) -> None:
        hop = upstream.hop
        calls = f"{upstream.calls:.0f} calls of {_time(hop.pair.calls.mean_s)}"
        usual = f"{round(upstream.usual_calls, 1):g}"
        self._conclude(CALLS, hop, f"{hop.caller} makes {calls} to {hop.destination} per request, usually {usual}")
        self.lines.append("that explains the time if they run one after another")


def _explains(upstream: _Upstream, increase_s: float, usual: Usual) -> bool:
    """Whether an upstream's slower calls explain the increase of a service, whose requests usually take ``usual``."""
    hop = upstream.hop
    if upstream.single_increase_s >= increase_s / 3:
        return True
    # A slow upstream also makes requests wait for a pool or a thread, which looks like the service's own time.
    is_large = upstream.single_increase_s >= max(SLOW_FACTOR * usual.mean_s, INCREASE_S_MIN)
    if upstream.may_fill_pool and is_large and not _is_slowed_by_more_calls(upstream, increase_s):
        return True
    # Each request makes several calls, which may add up.
    has_doubled = hop.usual and hop.pair.calls.without_slowest(OUTLIERS).mean_s >= SLOW_FACTOR * hop.usual.mean_s
    sum_s = min(upstream.total_increase_s, hop.increase_s * min(upstream.calls, upstream.usual_calls))
    return bool(has_doubled) and sum_s >= increase_s / 2


def _more_calls_explain(upstream: _Upstream, increase_s: float) -> bool:
    return upstream.total_increase_s >= increase_s / 2 and upstream.calls >= 2 * max(upstream.usual_calls, 1)


def _is_slowed_by_more_calls(upstream: _Upstream, increase_s: float) -> bool:
    """Whether the number of calls explains the increase, and has grown by a greater factor than their time."""
    factor = upstream.calls / max(upstream.usual_calls, 1)
    return _more_calls_explain(upstream, increase_s) and not upstream.hop.has_grown(upstream.hop.pair.calls, factor)


def _also(hop: Hop) -> str:
    return f"also slower: {hop.caller} waits {_time(hop.pair.calls.mean_s)} for {hop.destination}{hop.times()}"


def _may_lack_calls(hop: Hop, times: ServiceTimes, received: Pair) -> bool:
    """Whether the slow calls may have reached the destination, but be missing from its times."""
    has_unmatched_requests = received.aside.count > hop.pair.aside.count + OUTLIERS
    is_sparse = received.calls.per_s < hop.pair.calls.ended.per_s / 2
    return has_unmatched_requests or is_sparse or times.waits.unreachable_servers > 0


def _upstream(times: ServiceTimes, name: str, requests: Calls, usual_requests: Usual, step: int | None) -> _Upstream:
    steps = times.waits.sent.get(name, {})
    then = usual_of(steps, step) or Usual()
    usual_calls = then.per_s / usual_requests.per_s
    usual = then if then.per_s else usual_of(steps)
    if usual and usual_calls:
        # The history includes background work. A call that belongs to a request cannot have taken longer than this.
        usual = usual._replace(mean_s=min(usual.mean_s, usual_requests.mean_s / min(1.0, usual_calls)))
    hop = _hop(times, name, _limit_s(requests), usual)
    counted = hop.pair.calls
    background = times.sent[name].calls.beyond(hop.limit_s)
    usual_busy = then.mean_s * then.per_s
    # The usual time grows with the traffic, but never shrinks with it, because background work stays constant.
    expected_busy = max(0.0, usual_busy * max(1.0, requests.per_s / usual_requests.per_s) - background.busy)
    # A request that is longer than the window has made only some of its calls in it.
    requests_per_s = requests.busy / requests.mean_s
    total_s = (counted.busy - expected_busy) / requests_per_s
    calls = counted.busy / counted.mean_s / requests_per_s if counted.count else 0.0
    single_s = min(total_s, hop.increase_s * min(1.0, calls))
    is_slow = hop.has_grown(counted.without_slowest(OUTLIERS) if counted.ended.count else counted, SLOW_FACTOR)
    is_busy = counted.busy >= max(SLOW_FACTOR * usual_busy, POOL_BUSY_MIN)
    return _Upstream(hop, calls, usual_calls, total_s, single_s, is_slow and is_busy)


def _possible_increase_s(times: ServiceTimes, upstream: _Upstream, requests: Calls) -> float:
    """Return how much an upstream may add to a request, including the long calls that are never blamed."""
    hop = upstream.hop
    pair = times.sent[hop.destination]
    has_stopped = hop.pair.calls.ended.per_s < upstream.usual_calls * requests.per_s / 5
    if has_stopped and pair.calls.waiting.count:
        return math.inf  # its connections may be blocked, and the requests may have given up on them
    aside = pair.aside.within(hop.limit_s)
    counted_s = max(0.0, upstream.single_increase_s * max(1.0, upstream.calls))
    return counted_s + aside.mean_s * aside.per_s / requests.per_s


def _slow_instance(times: ServiceTimes, requests: Calls, usual: Usual) -> tuple[str, str]:
    """Return the ID and a description of the only instance that is slow; both are empty if there is none."""
    by_proxy = [(times.received(at=proxy).calls.within(requests.longest_s), proxy) for proxy in times.waits.proxies]
    ranked = sorted((item for item in by_proxy if item[0].count), key=lambda item: -item[0].mean_s)
    if len(ranked) < 2:
        return "", ""
    slowest, proxy = ranked[0]
    others_s = ranked[1][0].mean_s
    are_others_slow = others_s >= max(SLOW_FACTOR * usual.mean_s, usual.mean_s + INCREASE_S_MIN)
    if not proxy.instance or are_others_slow or slowest.mean_s < INSTANCE_FACTOR * others_s:
        return "", ""
    return proxy.instance, f"the instance {proxy.instance} of {times.name} on {proxy.node}"
