"""The README's table, and the ranking and charts of the results. Their wording follows the figures."""

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from benchmarks.pages.chart import BLUE, GRAY, ORANGE, Bar, chart
from benchmarks.pages.tables import MissingFigure, number, ratio_in
from benchmarks.support.results import Result
from benchmarks.support.turns import CPU, MEDIAN, NO_DIFFERENCE, P99, Ratio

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
    """If it is set, the README gives the value in it, also beside a ratio."""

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
    Comparison("Median latency at 1,000 requests a second", "HAProxy", "low_rate", "all", "Lictor", "HAProxy",
               MEDIAN),
    Comparison("CPU per gRPC call", "Envoy", "grpc", "grpc", "Lictor", "Envoy", CPU),
    Comparison("CPU per new TCP connection", "Envoy", "tcp_proxy", "connections", "lictor", "envoy", CPU),
    Comparison("CPU for a bulk transfer", "Envoy", "tcp_proxy", "bulk", "lictor", "envoy", CPU),
    Comparison("Slow calls if one of two instances is slow", "Envoy", "bad_instances", "one_slow, %", "lictor",
               "least-request", floor=1, unit="%"),
    Comparison("Wrong pages if one of two instances is fast but wrong", "Envoy", "bad_instances", "wrong_page, %",
               "lictor", "envoy", floor=1, unit="%"),
    Comparison("Failed small calls if large packets are dropped", "Envoy", "stalls",
               "large_packets: failed small calls of 200", "lictor", "envoy", floor=FEW_CALLS),
    Comparison("Failed large calls if large packets are dropped", "Envoy", "stalls",
               "large_packets: failed large calls of 5", "lictor", "envoy", floor=FEW_CALLS),
    Comparison("Failed calls if a firewall forgets connections", "Envoy", "stalls", "firewall: failed calls of 200",
               "lictor", "envoy", floor=FEW_CALLS),
    Comparison("Mesh gateways behind a forgetful firewall: failed calls", "Envoy", "stalls",
               "firewall: failed calls of 200", "lictor-gateways", "envoy", floor=FEW_CALLS),
    Comparison("Memory of 20 sidecars in one process", "Consul", "footprint", _MEMORY, "Lictor, -all", "Consul",
               unit="MiB"),
    Comparison("Memory of 20 separate sidecars", "Consul", "footprint", _MEMORY, "Lictor, separate", "Consul",
               unit="MiB"),
    Comparison("Time to start a sidecar", "Consul", "starts", "Start of one sidecar, ms", "Lictor", "Consul",
               "ms", unit="ms"),
]
SERVERS = [
    *SERVER_HEADLINES,
    WRITES._replace(label="99th percentile of writes", measure=P99),
    WRITES._replace(label="99th percentile of first requests", row="first:64", measure=P99),
    WRITES._replace(label="99th percentile of registrations", row="register:64", measure=P99),
    Comparison("CPU to list 2,000 instances for 50 clients", "Consul", "large_requests", "wide", "Lictor CPU ms",
               "Consul CPU ms", unit="ms"),
    Comparison("Latency beside clients that list 2,000 instances", "Consul", "overload", "wide",
               "Lictor p99 ms, agents", "Consul p99 ms, agents", unit="ms"),
    Comparison("CPU to write one configuration entry", "Consul", "bulk", "resolver", "Lictor usual", "Consul usual",
               CPU),
    Comparison("CPU to list keys for a narrow token", "Consul", "site_growth", "keys", "Lictor usual", "Consul usual",
               "CPU ms"),
    Comparison("CPU per scrape of a server's metrics", "Consul", "site_growth", "prometheus", "Lictor usual",
               "Consul usual", "CPU ms"),
    Comparison("Time to start an agent", "Consul", "starts", "Start of a `-dev` agent, ms", "Lictor", "Consul",
               "ms", unit="ms"),
]
# fmt: on


def figure(result: Result, row: str, column: str) -> float:
    """Return one value. Raises MissingFigure."""
    try:
        return result.figures[row][column]
    except KeyError:
        raise MissingFigure(f"its result has no figure for {column!r} in {row!r}") from None


class Headline(NamedTuple):
    """A row of the README's table."""

    title: str
    measure: str
    value: str
    result: Result

    @property
    def origin(self) -> str:
        machine = ", on a busy machine" if self.result.was_busy else ""
        return f"on release {self.result.release}{machine}"


def origins(rows: list[Headline]) -> str:
    """Name the release of most figures once, and then the exceptions."""
    usual = statistics.mode(row.origin for row in rows)
    exceptions = (row for row in rows if row.origin != usual)
    return " ".join([f"Measured {usual}.", *(f"*{one.title}* was measured {one.origin}." for one in exceptions)])


def headlines(published: Results) -> list[Headline]:
    """Return three chosen figures, and the worst results of two benchmarks."""
    ranked = _ranked([*PROXIES, *SERVERS], published)
    worst = ranked[-1]
    next_worst = [one for one in ranked if one.benchmark != worst.benchmark][-1]
    return [
        _headline("Proxies", HTTP._replace(label="CPU per HTTP request at full load, with mTLS"), published),
        _failover(published["failover"]),
        _headline("Writes and reads", MIX._replace(label="CPU for a mix of everyday requests"), published),
        _headline("A weak point", next_worst, published),
        _headline("The worst result", worst, published),
    ]


def readme_table(rows: list[Headline]) -> str:
    """Return the headlines as a table, without their intervals."""
    lines = (f"| {one.title} | {one.measure} | {one.value} |" for one in rows)
    return "\n".join(["| | Measure | Result |", "|---|---|---|", *lines])


def wins_and_losses(published: Results, anchors: Mapping[str, str]) -> str:
    """Return a table of all comparisons, from Lictor's best result to its worst.

    Each row links to its figures. ``anchors`` has the section of each benchmark.
    """
    rows = (
        f"| {_verdict(one.advantage(published))} | [{one.label}](#{anchors[one.benchmark]}) | {one.peer} |"
        for one in _ranked([*PROXIES, *SERVERS], published)
    )
    return "\n".join(["| | Measure | Peer |", "|---|---|---|", *rows])


def _verdict(advantage: float) -> str:
    if advantage > 1:
        return "win"
    if advantage < 1:
        return "**loss**"
    return NO_DIFFERENCE


def precision(published: Results) -> str:
    """Return how precise the headline rows are."""
    widest = max(one.ratio(published).error for one in HEADLINES)
    return f"The widest interval of these {len(HEADLINES)} rows is ±{widest:.1%}."


def _failover(result: Result) -> Headline:
    pause_s = number(figure(result, "kill, s", "Lictor"))
    return Headline("Failover", "Time without writes after the leader is killed", f"{pause_s} s", result)


def _headline(title: str, one: Comparison, published: Results) -> Headline:
    return Headline(title, one.label, _brief(one, published), published[one.benchmark])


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
