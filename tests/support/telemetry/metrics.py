"""Reads a proxy's metrics and counters."""

import re

from raftstate.model.proxy.traffic import CallerCounts
from tests.support.sidecars.agentless import Member


def refused(member: Member) -> list[CallerCounts]:
    return [counts for counts in member.sidecar.report().traffic if counts.destination]


_SAMPLE = re.compile(r"([a-z_]+)(?:\{(.*)\})? ([0-9.e+-]+)")
_LABEL = re.compile(r'([a-z_]+)="([^"]*)"')


def samples(member: Member) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
    """What Prometheus reads: by name and labels."""
    found = {}
    for line in member.sidecar.metrics.render().splitlines():
        if not line.startswith("#"):
            match = _SAMPLE.fullmatch(line)
            assert match is not None, line
            found[match[1], frozenset(_LABEL.findall(match[2] or ""))] = float(match[3])
    return found


def value(member: Member, name: str, **labels: str) -> float:
    """The sum of a metric's samples that have these labels; -1 when there is none."""
    found = [each for (key, has), each in samples(member).items() if key == name and has >= set(labels.items())]
    return sum(found) if found else -1.0
