"""A server's record of which service has called which. It outlives sidecars, agents and hosts. Pure.

Agents report totals, and times merge by their maximum. So adding the same calls twice changes nothing,
and servers can exchange their records in any order.

In ``/v1/mesh/seen``, a request's ``LastSeen`` is when the last such request began. ``LastInFlight``, if present, is
when one was last known to be in flight. ``Once`` is set if there was only one, and ``Dropped`` if some unknown
requests did not fit into the record. A long or ambiguous path has a ``Start`` instead. With ``?unfolded``, a
position becomes ``{any}`` only if a full table has required that.
"""

from collections.abc import Container, Iterable, Iterator
from itertools import takewhile

from msgspec.structs import replace

from node.backend.protocol.call_rpcs import (
    EGRESS,
    ENVOY_CALLER,
    Coverage,
    Cursor,
    RememberedCalls,
    RememberedPair,
    egress_destination,
    group_of,
)
from node.backend.protocol.reports import AgentTraffic, PairTraffic
from node.observability.traffic.ledger import KEEP_S, combined_requests, requests_until, without_details
from node.observability.traffic.uncounted import ENVOY
from raftstate.model.proxy.request_table import cleaned_requests
from raftstate.model.proxy.traffic import UNRECORDED, ObservedRequest

PAIRS_MAX = 100_000
REQUESTS_MAX = 500_000
EGRESS_PAIRS_MAX = 20_000
"""Further hosts outside the mesh count together, so that a crawler cannot displace the calls between services."""
NAME_CHARS_MAX = 600
NODES_MAX = 50_000
PAGE_ROWS = 20_000
"""The pairs and requests in one response to another server."""

Key = tuple[str, str]
"""Source and destination."""


class CallMemory:
    """The calls of the last week. Beyond its limits, it forgets paths first, and then records that calls are lost."""

    def __init__(self, id: str, now: float) -> None:
        """``id`` distinguishes this process's `Cursor` from that of the server's earlier ones."""
        self._id = id
        self._by_destination: dict[str, dict[Key, RememberedPair]] = {}
        """By `group_of`."""
        self._versions: dict[Key, int] = {}
        """The version at which each pair has last changed, in that order."""
        self._version = 0
        self._requests = 0
        self._by_size: dict[int, dict[Key, None]] = {}
        """The pairs, by their number of requests."""
        self.coverage = Coverage(now)
        self.has_news = False
        """Whether a pair or a request is new, and not just more recent. Saving clears it."""

    @property
    def rows(self) -> int:
        """The number of pairs and requests."""
        return len(self._versions) + self._requests

    def add_node(self, node: str, recording_since: float) -> None:
        """Record that a node's calls are known from a time on."""
        nodes = self.coverage.nodes
        is_earlier = recording_since < min(self.coverage.since, nodes.get(node, self.coverage.since))
        if is_earlier and len(nodes) < NODES_MAX:
            nodes[node] = recording_since
            self.has_news = True

    def add(self, pairs: Iterable[RememberedPair], now: float, *, is_own: bool = True) -> None:
        """Add calls. Unless they are new, other servers get them only if they are ``is_own``: from an agent."""
        for pair in pairs:
            if pair.last < now - KEEP_S or max(len(pair.source), len(pair.destination)) > NAME_CHARS_MAX:
                continue
            pair = cleaned_pair(self._without_surplus_host(pair))
            key = pair.source, pair.destination
            old = self._by_destination.get(group_of(pair.destination), {}).get(key)
            if old is None and len(self._versions) >= PAIRS_MAX:
                self.coverage = replace(self.coverage, lost_at=now)
                continue
            new = self._within_limit(merged_pair(old, pair) if old else pair, old)
            if new == old:
                continue
            is_news = old is None or outline_of(new) != outline_of(old)
            self.has_news |= is_news
            self._put(key, new)
            if is_own or is_news:
                self._version += 1
                self._versions.pop(key, None)
                self._versions[key] = self._version

    def _put(self, key: Key, pair: RememberedPair | None) -> None:
        """Store a pair, or remove it."""
        group = self._by_destination.setdefault(group_of(key[1]), {})
        if (old := group.get(key)) is not None:
            size = len(old.requests)
            self._requests -= size
            del self._by_size[size][key]
            if not self._by_size[size]:
                del self._by_size[size]
        if pair is None:
            del group[key], self._versions[key]
        else:
            group[key] = pair
            self._requests += len(pair.requests)
            self._by_size.setdefault(len(pair.requests), {})[key] = None

    def _without_surplus_host(self, pair: RememberedPair) -> RememberedPair:
        if not pair.destination.startswith(EGRESS) or (pair.source, pair.destination) in self._versions:
            return pair
        is_full = len(self._by_destination.get(EGRESS, ())) >= EGRESS_PAIRS_MAX
        return replace(pair, destination=egress_destination("", 0)) if is_full else pair

    def _within_limit(self, pair: RememberedPair, old: RememberedPair | None) -> RememberedPair:
        known = old.requests if old else ()
        growth = len(pair.requests) - len(known)
        if growth > 0 and self._requests + growth > REQUESTS_MAX:
            self._forget_largest_table(2 * len(pair.requests))
        if growth <= 0 or self._requests + growth <= REQUESTS_MAX:
            return pair
        recorded = [item for item in known if item.method]
        return replace(pair, requests=(*recorded, ObservedRequest(*UNRECORDED, pair.last_call, dropped=True)))

    def _forget_largest_table(self, size_min: int) -> None:
        """Make room at the cost of a much larger pair. Pairs of a similar size would only take turns."""
        if (size := max(self._by_size, default=0)) >= size_min:
            key = next(reversed(self._by_size[size]))
            pair = self._by_destination[group_of(key[1])][key]
            self._put(key, replace(pair, requests=without_details(pair.requests)))

    def merge(self, other: RememberedCalls, now: float) -> None:
        """Add a saved record, or a part of another server's."""
        self.add(other.pairs, now, is_own=False)
        if other.coverage is not None:
            self.has_news |= other.coverage.since < self.coverage.since
            self.coverage = merged_coverage((self.coverage, other.coverage))

    def forget_old(self, now: float) -> None:
        """Drop what is over a week old."""
        oldest = now - KEEP_S
        for name, pairs in list(self._by_destination.items()):
            for key, pair in list(pairs.items()):
                recent = () if pair.last < oldest else _requests_since(pair, oldest)
                if pair.last < oldest:
                    self._put(key, None)
                elif len(recent) < len(pair.requests):
                    self._put(key, replace(pair, requests=recent))
            if not pairs:
                del self._by_destination[name]
        if self.coverage.since < oldest:
            self.coverage.nodes.clear()

    def pairs(self, destinations: Iterable[str] | None = None, after: Cursor | None = None) -> list[RememberedPair]:
        """Return the calls to the services with these keys, or to all. ``after``: omit what a server has."""
        names = self._by_destination if destinations is None else destinations
        rows = (row for name in names for row in self._by_destination.get(name, {}).items())
        known = self._known_version(after)
        return [pair for key, pair in rows if self._versions[key] > known]

    def everything(self) -> RememberedCalls:
        """Return the record as it is saved."""
        return RememberedCalls(tuple(self.pairs()), replace(self.coverage, nodes=dict(self.coverage.nodes)))

    def changes(self, after: Cursor | None) -> RememberedCalls:
        """Return the next page of what another server lacks. Only the last page has the ``coverage``."""
        known = self._known_version(after)
        changed = list(takewhile(lambda row: row[1] > known, reversed(self._versions.items())))
        page = []
        rows = 0
        while changed and rows < PAGE_ROWS:
            key, known = changed.pop()
            pair = self._by_destination[group_of(key[1])][key]
            page.append(pair)
            rows += 1 + len(pair.requests)
        return RememberedCalls(tuple(page), None if changed else self.coverage, Cursor(self._id, known))

    def _known_version(self, cursor: Cursor | None) -> int:
        return cursor.version if cursor is not None and cursor.id == self._id else 0


def _requests_since(pair: RememberedPair, oldest: float) -> tuple[ObservedRequest, ...]:
    return tuple(item for item in pair.requests if max(item.last, item.until) >= oldest)


def cleaned_pair(pair: RememberedPair) -> RememberedPair:
    """Return a pair without secrets in its paths."""
    requests = cleaned_requests(pair.requests)
    return pair if requests is pair.requests else replace(pair, requests=requests)


def merged_pair(first: RememberedPair, second: RememberedPair) -> RememberedPair:
    """Merge two records of one pair. The number of calls is a lower bound."""
    later = second if second.last_call > first.last_call else first
    return RememberedPair(
        first.source,
        first.destination,
        later.protocol,
        max(first.calls, second.calls),
        later.last_call,
        max(first.last_refusal, second.last_refusal),
        max(first.last_audited, second.last_audited),
        combined_requests((first, second)),
    )


def merged_coverage(parts: Iterable[Coverage]) -> Coverage:
    """Return what several servers know together."""
    since = float("inf")
    lost_at = 0.0
    nodes: dict[str, float] = {}
    for part in parts:
        since = min(since, part.since)
        lost_at = max(lost_at, part.lost_at)
        for node, start in part.nodes.items():
            nodes[node] = min(start, nodes.get(node, start))
    return Coverage(since, lost_at, {node: start for node, start in nodes.items() if start < since})


def known_since(coverage: Coverage, nodes: Iterable[str], created_at: float) -> float:
    """Return from when on all calls to some nodes are known; 0 if that is since the cluster was ``created_at``."""
    start = max((coverage.nodes.get(node, coverage.since) for node in nodes), default=coverage.since)
    return max(coverage.lost_at, start if start > created_at else 0.0)


def pairs_in(
    report: AgentTraffic,
    at: float,
    destinations: frozenset[str] | None = None,
    *,
    with_paths: bool = True,
    valid_until: float = 0.0,
    sources: Container[str] | None = None,
) -> Iterator[RememberedPair]:
    """Yield the calls in a report that arrived ``at`` a Unix time. A connection that is open counts as a call.

    Its requests in flight last until then, or until the report is no longer valid.
    """
    for pair in report.pairs:
        if sources is not None and pair.source not in sources:
            continue
        if destinations is None or group_of(pair.destination) in destinations:
            yield RememberedPair(
                pair.source,
                pair.destination,
                pair.protocol,
                max(pair.calls, min(pair.active, 1)),
                max(pair.last_call, at) if pair.active else pair.last_call,
                pair.last_refusal,
                pair.last_audited,
                requests_until(pair, max(at, valid_until)) if with_paths else (),
            )
    for row in report.egress if destinations is None or EGRESS in destinations else ():
        if (counts := row.counts).connections:
            destination = egress_destination(counts.host, counts.port)
            last = max(counts.last_connection, at) if counts.active else counts.last_connection
            yield RememberedPair(row.source, destination, calls=counts.connections, last_call=last)
    for proxy in report.sidecars:
        is_envoy_sidecar = proxy.uncounted == ENVOY and not proxy.kind
        if is_envoy_sidecar and (destinations is None or group_of(proxy.service) in destinations):
            yield RememberedPair(ENVOY_CALLER, proxy.service, last_call=at)


def outline_of(pair: RememberedPair) -> tuple[int, bool, bool]:
    """Return what changes with a new kind of call, but not with a repeated one."""
    return len(pair.requests), pair.calls > 0, pair.last_audited > 0


def outline_of_report(report: AgentTraffic) -> int:
    """Like `outline_of`, as a hash. It spares a server from adding every report."""
    pairs = [(row.source, row.destination, len(row.requests), not row.calls, not row.audited) for row in report.pairs]
    envoys = [proxy.service for proxy in report.sidecars if proxy.uncounted == ENVOY]
    hosts = {(row.source, row.counts.host, row.counts.port, not row.counts.connections) for row in report.egress}
    return hash((report.since, frozenset(hosts), *pairs, *envoys))


def ended_since(old: AgentTraffic, new: AgentTraffic) -> AgentTraffic:
    """Return the pairs of a report that have since ended a call in flight. Both reports have the same outline."""
    pairs = zip(old.pairs, new.pairs, strict=True)
    return AgentTraffic(tuple(row for row, later in pairs if row.active and _open(row) - _open(later)))


def _open(pair: PairTraffic) -> set[tuple[str, str, str] | None]:
    """None stands for the connections."""
    return (
        {None, *((row.method, row.path, row.pattern or row.start) for row in pair.in_flight or ())}
        if pair.active
        else set()
    )


def without_paths(pair: RememberedPair) -> RememberedPair:
    """Return a pair without its requests."""
    return replace(pair, requests=()) if pair.requests else pair
