"""Finds a benchmark in a checkout of any release. Up to 0.7.0, all were in one folder."""

from __future__ import annotations

from pathlib import Path


def benchmark_module(checkout: Path, name: str) -> str:
    """Return the argument of ``python -m`` that runs a benchmark in a checkout."""
    (file,) = (checkout / "benchmarks").rglob(f"{name}.py")
    return ".".join(file.relative_to(checkout).with_suffix("").parts)
