"""The sentences and charts that summarize the results. Their wording follows the figures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from benchmarks.pages.chart import BLUE, ORANGE, Bar, chart
from benchmarks.pages.tables import MissingFigure, number
from benchmarks.support.results import Result

Results = Mapping[str, Result]
RATIO = ""
"""In place of a peer's column: Lictor's column is already relative to the peer."""


class Comparison(NamedTuple):
    """A figure of Lictor beside a peer's. The README's worst results are chosen among these."""

    label: str
    peer: str
    benchmark: str
    row: str
    ours: str
    theirs: str
    higher_is_better: bool = False
    floor: float = 1e-9
    """A smaller value counts as this, so that a peer without failed calls has a finite advantage."""
    sentence: str = ""
    """Describes it in the README, if the label is not enough."""

    def values(self, published: Results) -> tuple[float, float]:
        """Return Lictor's value and the peer's."""
        result = published[self.benchmark]
        theirs = 1.0 if self.theirs == RATIO else figure(result, self.row, self.theirs)
        return figure(result, self.row, self.ours), theirs

    def advantage(self, published: Results) -> float:
        """Return how many times better Lictor is. Below 1, it is worse."""
        ours, theirs = (max(value, self.floor) for value in self.values(published))
        return ours / theirs if self.higher_is_better else theirs / ours


_PACKETS = "If a network drops large packets, {ours} of 200 small calls fail with Lictor, and {theirs} with {peer}."
_FIREWALL = "If a firewall forgets its connections, {ours} of 200 calls fail with Lictor, and {theirs} with {peer}."
_SHARED = " Lictor's calls share a connection, so they stall together."
_SIDECAR_START = "A sidecar takes {ours} ms to start. The built-in proxy of {peer} takes only {theirs} ms."
_AGENT_START = "A development agent takes {ours} ms to start. That of {peer} takes only {theirs} ms."
_REGISTRATIONS = "With 64 registrations in flight, the slowest 1% take {ours} ms. With {peer}, they take {theirs} ms."
_MEMORY = "Memory (PSS) of the sidecars, MiB"

# fmt: off
PROXIES = [
    Comparison("CPU per HTTP request", "HAProxy", "http_proxy", "pair, typical", "Lictor CPU ratio", RATIO),
    Comparison("CPU per large HTTP request", "HAProxy", "http_proxy", "pair, heavy", "Lictor CPU ratio", RATIO),
    Comparison("CPU per TLS handshake at a gateway", "HAProxy", "http_proxy", "tls, typical", "Lictor CPU ratio",
               RATIO),
    Comparison("CPU per gRPC call", "Envoy", "grpc", "grpc: CPU µs per call", "Lictor", "Envoy"),
    Comparison("CPU per new TCP connection", "Envoy", "tcp_proxy", "CPU µs per connection", "lictor", "envoy"),
    Comparison("Speed of a bulk transfer", "Envoy", "tcp_proxy", "bulk MB/s", "lictor", "envoy",
               higher_is_better=True),
    Comparison("Slow calls if one of two instances is slow", "Envoy", "bad_instances", "one_slow, %", "lictor",
               "least-request", floor=1),
    Comparison("Wrong pages if one of two instances is fast but wrong", "Envoy", "bad_instances", "wrong_page, %",
               "lictor", "envoy", floor=1),
    Comparison("Failed calls if large packets are dropped", "Envoy", "networks",
               "large_packets: failed small calls of 200", "lictor", "envoy", floor=1, sentence=_PACKETS + _SHARED),
    Comparison("Failed calls if a firewall forgets connections", "Envoy", "networks", "firewall: failed calls of 200",
               "lictor", "envoy", floor=1, sentence=_FIREWALL + _SHARED),
    Comparison("Mesh gateways behind a forgetful firewall: failed calls", "Envoy", "networks",
               "firewall: failed calls of 200", "lictor-gateways", "envoy", floor=1,
               sentence=_FIREWALL.replace("Lictor", "Lictor's mesh gateways") + _SHARED),
    Comparison("Memory of 20 sidecars in one process", "Consul", "footprint", _MEMORY, "Lictor, -all", "Consul"),
    Comparison("Memory of 20 separate sidecars", "Consul", "footprint", _MEMORY, "Lictor, separate", "Consul"),
    Comparison("Time to start a sidecar", "Consul", "footprint", "Start of one sidecar, ms", "Lictor", "Consul",
               sentence=_SIDECAR_START),
]
SERVERS = [
    Comparison("KV writes per second, 16 clients", "Consul", "everyday", "flags", "Lictor rate ratio", RATIO,
               higher_is_better=True),
    Comparison("KV reads per second, 16 clients", "Consul", "everyday", "read", "Lictor rate ratio", RATIO,
               higher_is_better=True),
    Comparison("KV writes per second, one client", "Consul", "everyday", "flags:1", "Lictor rate ratio", RATIO,
               higher_is_better=True),
    Comparison("KV reads per second, one client", "Consul", "everyday", "read:1", "Lictor rate ratio", RATIO,
               higher_is_better=True),
    Comparison("Durable writes per second at the leader", "etcd", "replication", "put, 16 clients", "rate ratio",
               RATIO, higher_is_better=True),
    Comparison("Registrations per second at the leader", "etcd", "replication", "registrations, 64 in flight",
               "rate ratio", RATIO, higher_is_better=True),
    Comparison("99th percentile of registrations", "etcd", "replication", "registrations, 64 in flight",
               "lictor p99 ms", "etcd p99 ms", sentence=_REGISTRATIONS),
    Comparison("Time without writes after the leader dies", "etcd", "replication", "kill, s", "lictor", "etcd"),
    Comparison("CPU to list 2,000 instances for 50 clients", "Consul", "large_requests", "wide", "Lictor CPU ms",
               "Consul CPU ms"),
    Comparison("Latency beside clients that list 2,000 instances", "Consul", "overload", "wide",
               "Lictor p99 ms, agents", "Consul p99 ms, agents"),
    Comparison("Time to start an agent", "Consul", "footprint", "Start of a `-dev` agent, ms", "Lictor", "Consul",
               sentence=_AGENT_START),
]
# fmt: on


def figure(result: Result, row: str, column: str) -> float:
    """Return one value. Raises MissingFigure."""
    try:
        return result.figures[row][column]
    except KeyError:
        raise MissingFigure(f"its result has no figure for {column!r} in {row!r}") from None


def readme_sentences(published: Results) -> list[str]:
    """Return three chosen figures, and the worst results of two benchmarks."""
    ranked = _ranked([*PROXIES, *SERVERS], published)
    worst = ranked[-1]
    next_worst = [one for one in ranked if one.benchmark != worst.benchmark][-1]
    return [
        _proxy_cpu(published["http_proxy"]),
        _failover(published["failover"]),
        _everyday(published["everyday"]),
        _loss("A weak point", next_worst, published),
        _loss("The worst result", worst, published),
    ]


def page_sentences(published: Results) -> list[str]:
    """Return the README's sentences, and those on balancing and scale."""
    *chosen, weak, worst = readme_sentences(published)
    return [*chosen, _balancing(published["bad_instances"]), _scale(published["scale"]), weak, worst]


def _proxy_cpu(result: Result) -> str:
    typical, heavy = (figure(result, f"pair, {mix}", "Lictor CPU ratio") for mix in ("typical", "heavy"))
    text = (
        f"Two sidecars use {_change(typical, 'less')} CPU per HTTP request than two proxies of "
        f"{_peer(result, 'HAProxy')} with mTLS. With large requests, they use {_change(heavy, 'less')}."
    )
    return _sentence("Proxies", text, result)


def _failover(result: Result) -> str:
    pause_s = number(figure(result, "kill, s", "Lictor"))
    return _sentence("Failover", f"When the leader is killed, writes resume after {pause_s} s.", result)


def _everyday(result: Result) -> str:
    writes, reads = (figure(result, kind, "Lictor rate ratio") for kind in ("flags", "read"))
    text = (
        f"With 16 clients, an agent serves {_change(writes, 'fewer')} KV writes per second than one of "
        f"{_peer(result, 'Consul')}. It serves {_change(reads, 'fewer')} reads."
    )
    return _sentence("Writes and reads", text, result)


def _balancing(result: Result) -> str:
    ours, least, turns = (
        number(figure(result, "one_slow, %", path)) for path in ("lictor", "least-request", "envoy")
    )
    text = (
        f"If one of two instances is slow, {ours}% of the calls through sidecars are slow. With "
        f"{_peer(result, 'Envoy')}, {least}% are slow with least request, and {turns}% with round robin."
    )
    return _sentence("Load balancing", text, result)


def _scale(result: Result) -> str:
    agents, cpu, change = (number(figure(result, row, "measured")) for row in ("agents", "idle CPU %", "change, s"))
    more_agents, more_cpu = (number(figure(result, row, "predicted")) for row in ("agents", "idle CPU %"))
    text = (
        f"With {agents} simulated agents, the busiest server uses {cpu}% of a core while nothing changes. "
        f"A change reaches all agents in {change} s."
    )
    prediction = f"The prediction for {more_agents} agents, which nobody has run, is {more_cpu}% of a core."
    return f"{_sentence('Scale', text, result)} {prediction}"


def _loss(title: str, one: Comparison, published: Results) -> str:
    result = published[one.benchmark]
    peer = _peer(result, one.peer)
    ours, theirs = map(number, one.values(published))
    text = one.sentence.format(ours=ours, theirs=theirs, peer=peer)
    return _sentence(title, text or f"{one.label}: {_verdict(one.advantage(published))} than {peer}.", result)


def _sentence(title: str, text: str, result: Result) -> str:
    return f"**{title}.** {text} Measured on release {result.release}."


def _change(ratio: float, less: str) -> str:
    return f"{abs(ratio - 1):.0%} {less if ratio < 1 else 'more'}"


def _peer(result: Result, name: str) -> str:
    return f"{name} {result.peers.get(name, '')}".strip()


def _verdict(advantage: float) -> str:
    factor = max(advantage, 1 / advantage)
    if round(factor, 2) == 1:
        return "equal"
    digits = 0 if factor >= 10 else 2 if factor < 1.1 else 1
    return f"{factor:.{digits}f}× {'better' if advantage >= 1 else 'worse'}"


def _ranked(comparisons: Sequence[Comparison], published: Results) -> list[Comparison]:
    """Return the comparisons from Lictor's best to its worst."""
    return sorted(comparisons, key=lambda one: -one.advantage(published))


def charts(published: Results) -> dict[str, str]:
    """Return each chart by its name."""
    growth = published["growth"]
    bars = [
        Bar(row, values["times"], f"{values['times']:.1f}×", BLUE, growth.release)
        for row, values in growth.figures.items()
    ]
    ticks = {1.0: "1×: constant", 10.0: "10×: linear", 20.0: "20×"}
    return {
        "proxies": _comparison_chart("Sidecars and gateways", PROXIES, published),
        "servers": _comparison_chart("Servers and agents", SERVERS, published),
        "growth": chart("How each cost grows at ten times the size (shorter is better)", ticks, bars),
    }


def _comparison_chart(title: str, comparisons: Sequence[Comparison], published: Results) -> str:
    bars = []
    for one in _ranked(comparisons, published):
        result = published[one.benchmark]
        advantage = one.advantage(published)
        color = BLUE if advantage >= 1 else ORANGE
        bars.append(Bar(f"{one.label}, against {one.peer}", advantage, _verdict(advantage), color, result.release))
    ticks = {1 / 40: "", 0.1: "10× worse", 1.0: "equal", 10.0: "10× better", 40.0: ""}
    return chart(f"{title}: Lictor against its peers (right is better)", ticks, bars)
