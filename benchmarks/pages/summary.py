"""The sentences and charts that summarize the results. Their wording follows the figures."""

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple, override

from benchmarks.pages.chart import BLUE, GRAY, ORANGE, Bar, chart
from benchmarks.pages.tables import MissingFigure, number, ratio_in
from benchmarks.support.results import Result
from benchmarks.support.turns import CPU, NO_DIFFERENCE, P99, Ratio

Results = Mapping[str, Result]
FEW_CALLS = 10
"""Up to this many failed calls are too few for a ratio."""


class Comparison(NamedTuple):
    """A figure of Lictor beside a peer's. Lower is better. The README's worst results are chosen among these."""

    label: str
    peer: str
    benchmark: str
    row: str
    ours: str
    theirs: str
    measure: str = ""
    """For a timed comparison, which has a ratio and its interval. Without it, ``ours`` and ``theirs`` are columns."""
    floor: float = 1e-9
    """A smaller value counts as this, because a ratio of values near zero means nothing."""
    unit: str = ""
    """If it is set, the summary gives the values in it, also beside a ratio."""
    sentence: str = ""
    """Describes it in the summary, if the label is not enough."""

    def values(self, published: Results) -> tuple[float, float]:
        """Return Lictor's value and the peer's."""
        result = published[self.benchmark]
        ours, theirs = (f"{side} {self.measure}".strip() for side in (self.ours, self.theirs))
        return figure(result, self.row, ours), figure(result, self.row, theirs)

    def amounts(self, published: Results) -> tuple[str, str]:
        """Return Lictor's value and the peer's as text, with their unit."""
        ours, theirs = self.values(published)
        if self.unit == "ms" and ours >= 1000:
            return f"{number(ours / 1000)} s", f"{number(theirs / 1000)} s"
        return f"{number(ours)} {self.unit}".strip(), f"{number(theirs)} {self.unit}".strip()

    def ratio(self, published: Results) -> Ratio:
        """Return the ratio of a timed comparison."""
        values = published[self.benchmark].figures.get(self.row, {})
        return ratio_in(values, f"{self.ours}/{self.theirs} {self.measure}")

    def advantage(self, published: Results) -> float:
        """Return how many times better Lictor is. Below 1, it is worse. Without a clear difference, it is 1."""
        if self.measure:
            ratio = self.ratio(published)
            return 1 / ratio.value if ratio.is_clear else 1.0
        ours, theirs = (max(value, self.floor) for value in self.values(published))
        return theirs / ours

    def text(self, published: Results) -> str:
        """Return the ratio with its interval, or else both values."""
        return str(self.ratio(published)) if self.measure else " against ".join(map(number, self.values(published)))


_PACKETS = "If a network drops large packets, {ours} of 200 small calls fail with Lictor, and {theirs} with {peer}."
_FIREWALL = "If a firewall forgets its connections, {ours} of 200 calls fail with Lictor, and {theirs} with {peer}."
_SHARED = " Lictor's calls share a connection, so they stall together."
_AS_LONG = " That is {ratio} times as long."
_SIDECAR_START = "A sidecar starts in {ours}, and the built-in proxy of {peer} in {theirs}." + _AS_LONG
_AGENT_START = "A development agent starts in {ours}, and that of {peer} in {theirs}." + _AS_LONG
_REGISTRATIONS = "With 64 registrations in flight, the slowest 1% take {ratio} times as long as with {peer}."
_ENTRY_WRITE = "Writing one configuration entry takes {ratio} times as much CPU as with {peer}."
_SEPARATE = "20 separate sidecars take {ours} of memory, and the built-in proxies of {peer} take {theirs}."
_MEMORY = "Memory (PSS) of the sidecars, MiB"

HTTP = Comparison("CPU per HTTP request", "HAProxy", "http_proxy", "pair", "Lictor", "HAProxy", CPU)
LARGE_HTTP = HTTP._replace(label="CPU per large HTTP request", row="heavy")
MIX = Comparison("CPU for a mix of reads and writes", "Consul", "everyday", "mixed", "Lictor", "Consul", CPU)
WRITES = Comparison("CPU per write at the leader", "etcd", "replication", "put:64", "lictor", "etcd", CPU)
SERVER_HEADLINES = [
    MIX,
    MIX._replace(label="CPU per registration with an agent", row="service"),
    MIX._replace(label="CPU per consistent read", row="consistent"),
    MIX._replace(label="CPU per write of a lone client", row="flags:1"),
    WRITES,
    WRITES._replace(label="CPU per registration at the leader", row="register:64"),
]
HEADLINES = [HTTP, LARGE_HTTP, *SERVER_HEADLINES]

# fmt: off
PROXIES = [
    HTTP,
    LARGE_HTTP,
    HTTP._replace(label="CPU per TLS handshake at a gateway", row="tls"),
    Comparison("CPU per gRPC call", "Envoy", "grpc", "grpc", "Lictor", "Envoy", CPU),
    Comparison("CPU per new TCP connection", "Envoy", "tcp_proxy", "connections", "lictor", "envoy", CPU),
    Comparison("CPU for a bulk transfer", "Envoy", "tcp_proxy", "bulk", "lictor", "envoy", CPU),
    Comparison("Slow calls if one of two instances is slow", "Envoy", "bad_instances", "one_slow, %", "lictor",
               "least-request", floor=1, unit="%"),
    Comparison("Wrong pages if one of two instances is fast but wrong", "Envoy", "bad_instances", "wrong_page, %",
               "lictor", "envoy", floor=1, unit="%"),
    Comparison("Failed small calls if large packets are dropped", "Envoy", "stalls",
               "large_packets: failed small calls of 200", "lictor", "envoy", floor=FEW_CALLS,
               sentence=_PACKETS + _SHARED),
    Comparison("Failed large calls if large packets are dropped", "Envoy", "stalls",
               "large_packets: failed large calls of 5", "lictor", "envoy", floor=FEW_CALLS),
    Comparison("Failed calls if a firewall forgets connections", "Envoy", "stalls", "firewall: failed calls of 200",
               "lictor", "envoy", floor=FEW_CALLS, sentence=_FIREWALL + _SHARED),
    Comparison("Mesh gateways behind a forgetful firewall: failed calls", "Envoy", "stalls",
               "firewall: failed calls of 200", "lictor-gateways", "envoy", floor=FEW_CALLS,
               sentence=_FIREWALL.replace("Lictor", "Lictor's mesh gateways") + _SHARED),
    Comparison("Memory of 20 sidecars in one process", "Consul", "footprint", _MEMORY, "Lictor, -all", "Consul",
               unit="MiB"),
    Comparison("Memory of 20 separate sidecars", "Consul", "footprint", _MEMORY, "Lictor, separate", "Consul",
               unit="MiB", sentence=_SEPARATE),
    Comparison("Time to start a sidecar", "Consul", "starts", "Start of one sidecar, ms", "Lictor", "Consul",
               "ms", unit="ms", sentence=_SIDECAR_START),
]
SERVERS = [
    *SERVER_HEADLINES,
    WRITES._replace(label="99th percentile of writes", measure=P99),
    WRITES._replace(label="99th percentile of first requests", row="first:64", measure=P99),
    WRITES._replace(label="99th percentile of registrations", row="register:64", measure=P99,
                    sentence=_REGISTRATIONS),
    Comparison("CPU to list 2,000 instances for 50 clients", "Consul", "large_requests", "wide", "Lictor CPU ms",
               "Consul CPU ms", unit="ms"),
    Comparison("Latency beside clients that list 2,000 instances", "Consul", "overload", "wide",
               "Lictor p99 ms, agents", "Consul p99 ms, agents", unit="ms"),
    Comparison("CPU to write one configuration entry", "Consul", "bulk", "resolver", "Lictor usual", "Consul usual",
               CPU, sentence=_ENTRY_WRITE),
    Comparison("Time to start an agent", "Consul", "starts", "Start of a `-dev` agent, ms", "Lictor", "Consul",
               "ms", unit="ms", sentence=_AGENT_START),
]
# fmt: on


def figure(result: Result, row: str, column: str) -> float:
    """Return one value. Raises MissingFigure."""
    try:
        return result.figures[row][column]
    except KeyError:
        raise MissingFigure(f"its result has no figure for {column!r} in {row!r}") from None


class Sentence(NamedTuple):
    """A headline figure."""

    title: str
    text: str
    result: Result
    row: tuple[str, str] = ("", "")
    """What it measures and its rounded value, for the README's table."""

    @override
    def __str__(self) -> str:
        return f"**{self.title}.** {self.text}"

    @property
    def origin(self) -> str:
        machine = ", on a busy machine" if self.result.was_busy else ""
        return f"on release {self.result.release}{machine}"

    def with_origin(self) -> str:
        return f"{self} Measured {self.origin}."


def origins(sentences: list[Sentence]) -> str:
    """Name the release of most figures once, and then the exceptions."""
    usual = statistics.mode(sentence.origin for sentence in sentences)
    exceptions = (sentence for sentence in sentences if sentence.origin != usual)
    return " ".join([f"Measured {usual}.", *(f"*{one.title}* was measured {one.origin}." for one in exceptions)])


def headlines(published: Results) -> list[Sentence]:
    """Return three chosen figures, and the worst results of two benchmarks."""
    ranked = _ranked([*PROXIES, *SERVERS], published)
    worst = ranked[-1]
    next_worst = [one for one in ranked if one.benchmark != worst.benchmark][-1]
    return [
        _proxy_cpu(published),
        _failover(published["failover"]),
        _everyday(published),
        _loss("A weak point", next_worst, published),
        _loss("The worst result", worst, published),
    ]


def readme_table(sentences: list[Sentence]) -> str:
    """Return the headlines as a table, without their intervals."""
    rows = (f"| {one.title} | {' | '.join(one.row)} |" for one in sentences)
    return "\n".join(["| | Measure | Result |", "|---|---|---|", *rows])


def wins_and_losses(published: Results) -> str:
    """Return a table of all comparisons, from Lictor's best result to its worst."""
    rows = (_comparison_row(one, published) for one in _ranked([*PROXIES, *SERVERS], published))
    return "\n".join(["| | Measure | Peer | Lictor against the peer | Release |", "|---|---|---|---|---|", *rows])


def _comparison_row(one: Comparison, published: Results) -> str:
    result = published[one.benchmark]
    if one.measure:
        ratio = one.ratio(published)
        figures = f"{ratio.value:.2f} times {ratio.interval}"
    else:
        figures = " against ".join(one.amounts(published))
    release = f"{result.release}, on a busy machine" if result.was_busy else result.release
    cells = [_verdict(one.advantage(published)), one.label, _peer(result, one.peer), figures, release]
    return f"| {' | '.join(cells)} |"


def _verdict(advantage: float) -> str:
    if advantage > 1:
        return "win"
    if advantage < 1:
        return "**loss**"
    return NO_DIFFERENCE


def page_sentences(published: Results) -> list[str]:
    """Return the headlines, and those on balancing and scale."""
    *chosen, weak, worst = (sentence.with_origin() for sentence in headlines(published))
    return [*chosen, _balancing(published["bad_instances"]).with_origin(), _scale(published["scale"]), weak, worst]


def precision(published: Results) -> str:
    """Return how precise the headline rows are."""
    widest = max(one.ratio(published).error for one in HEADLINES)
    return f"The widest interval of these {len(HEADLINES)} rows is ±{widest:.1%}."


def _proxy_cpu(published: Results) -> Sentence:
    result = published[HTTP.benchmark]
    text = (
        f"Against two proxies of {_peer(result, HTTP.peer)} with mTLS and at full load, two sidecars "
        f"{_cpu(HTTP.ratio(published))} for typical HTTP requests. "
        f"For large requests, they {_cpu(LARGE_HTTP.ratio(published))}."
    )
    row = ("CPU per HTTP request at full load, with mTLS", _brief(HTTP, published))
    return Sentence("Proxies", text, result, row)


def _failover(result: Result) -> Sentence:
    pause_s = number(figure(result, "kill, s", "Lictor"))
    text = f"When the leader is killed, writes resume after {pause_s} s."
    return Sentence("Failover", text, result, ("Time without writes after the leader is killed", f"{pause_s} s"))


def _everyday(published: Results) -> Sentence:
    result = published[MIX.benchmark]
    ratios = [MIX._replace(row=row).ratio(published) for row in result.figures if row != MIX.row]
    text = (
        f"Against {_peer(result, MIX.peer)}, an agent and its servers {_cpu(MIX.ratio(published))} for a mix of "
        f"everyday requests. For the best kind of request, they {_cpu(min(ratios))}. "
        f"For the worst, they {_cpu(max(ratios))}."
    )
    return Sentence("Writes and reads", text, result, ("CPU for a mix of everyday requests", _brief(MIX, published)))


def _balancing(result: Result) -> Sentence:
    ours, least, turns = (
        number(figure(result, "one_slow, %", path)) for path in ("lictor", "least-request", "envoy")
    )
    text = (
        f"If one of two instances is slow, {ours}% of the calls through sidecars are slow. With "
        f"{_peer(result, 'Envoy')}, {least}% are slow with least request, and {turns}% with round robin."
    )
    return Sentence("Load balancing", text, result)


def _scale(result: Result) -> str:
    agents, cpu, change = (number(figure(result, row, "measured")) for row in ("agents", "idle CPU %", "change, s"))
    more_agents, more_cpu = (number(figure(result, row, "predicted")) for row in ("agents", "idle CPU %"))
    text = (
        f"With {agents} simulated agents, the busiest server uses {cpu}% of a core while nothing changes. "
        f"A change reaches all agents in {change} s."
    )
    prediction = f"The prediction for {more_agents} agents, which nobody has run, is {more_cpu}% of a core."
    return f"{Sentence('Scale', text, result).with_origin()} {prediction}"


def _loss(title: str, one: Comparison, published: Results) -> Sentence:
    result = published[one.benchmark]
    peer = _peer(result, one.peer)
    ours, theirs = one.amounts(published)
    text = one.sentence.format(ours=ours, theirs=theirs, peer=peer, ratio=one.text(published))
    row = (one.label, _brief(one, published))
    if text and one.advantage(published) != 1:
        return Sentence(title, text, result, row)
    base = f"where {peer} is 1" if one.measure else f"with {peer}"
    return Sentence(title, f"{one.label}: {one.text(published)}, {base}.", result, row)


def _brief(one: Comparison, published: Results) -> str:
    """Return a result beside its peer's. A ratio is rounded to two digits."""
    peer = _peer(published[one.benchmark], one.peer)
    ours, theirs = one.amounts(published)
    if not one.measure:
        return f"{ours}, against {theirs} with {peer}"
    ratio = one.ratio(published)
    if not ratio.is_clear:
        return f"about the same as {peer}"
    times = f"{number(float(f'{ratio.value:.2g}'))} times that of {peer}"
    return f"{ours}, which is {times}" if one.unit else times


def _cpu(ratio: Ratio) -> str:
    if ratio.is_clear:
        return f"use {ratio.value:.2f} times the CPU {ratio.interval}"
    return f"show {NO_DIFFERENCE} in CPU {ratio.interval}"


def _peer(result: Result, name: str) -> str:
    return f"{name} {result.peers.get(name, '')}".strip()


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
        color = BLUE if advantage > 1 else ORANGE
        if advantage == 1:
            color = GRAY
        bars.append(Bar(f"{one.label}, against {one.peer}", advantage, one.text(published), color, result.release))
    ticks = {1 / 40: "", 0.1: "10× worse", 1.0: "equal", 10.0: "10× better", 40.0: ""}
    return chart(f"{title}: Lictor against its peers (right is better)", ticks, bars)
