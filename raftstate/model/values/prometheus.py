"""The lines of Prometheus's text format (exposition format 0.0.4). Pure."""

import math
from collections.abc import Iterator

Labels = tuple[tuple[str, str], ...]


def header_lines(name: str, help: str | None, kind: str) -> Iterator[str]:
    """Yield the description of a metric, if it has one, and its type."""
    if help is not None:
        yield f"# HELP {name} {help}"
    yield f"# TYPE {name} {kind}"


def sample_line(name: str, labels: Labels, value: float) -> str:
    """Return the line of one series."""
    return f"{name}{{{label_pairs(labels)}}} {number(value)}" if labels else f"{name} {number(value)}"


def label_pairs(labels: Labels) -> str:
    """Return what stands between the braces of a series."""
    return ",".join([f'{label}="{_escaped(text)}"' for label, text in labels])


def number(value: float) -> str:
    """Format a value, or the bound of a bucket."""
    if math.isfinite(value):
        return str(int(value)) if value.is_integer() else repr(value)
    if math.isnan(value):
        return "NaN"
    return "+Inf" if value > 0 else "-Inf"


def _escaped(value: str) -> str:
    return value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
