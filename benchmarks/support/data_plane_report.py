"""Formats the rounds of the data plane's benchmarks as a table."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence

Figures = Mapping[str, Mapping[str, Sequence[float]]]
"""For each pair and each measure what the rounds gave."""

SHOWN = {
    "direct": "direct",
    "direct-http2": "direct",
    "haproxy": "HAProxy pair",
    "haproxy-plain": "HAProxy pair, no TLS",
    "envoy": "Envoy pair",
    "consul": "pair of Consul's proxies",
    "lictor": "Lictor pair",
    "lictor-to-envoy": "Lictor calling Envoy",
    "haproxy-http": "HAProxy pair, `mode http`",
    "envoy-http": "Envoy pair, HTTP with RBAC",
    "lictor-http": "Lictor pair, HTTP",
    "haproxy-http2": "HAProxy pair, HTTP/2",
    "envoy-http2": "Envoy pair, HTTP/2 with RBAC",
    "lictor-http2": "Lictor pair, HTTP/2",
    "gateway-nginx": "nginx",
    "gateway-haproxy": "HAProxy",
    "gateway-traefik": "Traefik",
    "gateway-envoy": "Envoy",
    "gateway-lictor": "Lictor",
}
RATIOS = (
    ("lictor", "haproxy"),
    ("lictor", "haproxy-plain"),
    ("lictor", "envoy"),
    ("lictor", "consul"),
    ("lictor-to-envoy", "haproxy"),
    ("lictor-http", "haproxy-http"),
    ("lictor-http", "envoy-http"),
    ("lictor-http2", "haproxy-http2"),
    ("lictor-http2", "envoy-http2"),
    ("gateway-lictor", "gateway-nginx"),
    ("gateway-lictor", "gateway-haproxy"),
    ("gateway-lictor", "gateway-envoy"),
)


def shown(name: str) -> str:
    """Return a pair's display name."""
    return SHOWN.get(name, name)


def number(value: float) -> str:
    """Format a number with a precision that suits its size."""
    if value >= 1000:
        return f"{float(f'{value:.4g}'):,.0f}"
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def _ratio(value: float) -> str:
    return f"{value:.2f}" if value >= 0.1 else f"{value:.3f}"


def measures(figures: Figures) -> list[str]:
    """Return the metrics measured for any pair, in measurement order."""
    return list(dict.fromkeys(what for values in figures.values() for what in values))


def table(figures: Figures) -> str:
    """Return a Markdown table of medians, followed by the ratios of Lictor to the others."""
    columns = measures(figures)
    medians = {
        name: {what: statistics.median(rounds) for what, rounds in values.items()} for name, values in figures.items()
    }
    rows = [
        [shown(name), *(number(values[what]) if what in values else "" for what in columns)]
        for name, values in medians.items()
    ]
    for ours, other in RATIOS:
        if ours in medians and other in medians:
            pairs = [(medians[ours].get(what), medians[other].get(what)) for what in columns]
            cells = [_ratio(mine / theirs) if mine is not None and theirs else "" for mine, theirs in pairs]
            rows.append([f"{shown(ours)} / {shown(other).removesuffix(' pair')}", *cells])
    lines = [["", *columns], ["---"] * (len(columns) + 1), *rows]
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)
