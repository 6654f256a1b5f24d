"""Finds a benchmark in a checkout of any release. Up to 0.7.0, all were in one folder."""

from __future__ import annotations

from pathlib import Path


def benchmark_file(checkout: Path, name: str) -> Path:
    """Return the file of a benchmark, such as ``raft_write``."""
    (file,) = (checkout / "benchmarks").rglob(f"{name}.py")
    return file


def benchmark_module(checkout: Path, name: str) -> str:
    """Return the argument of ``python -m`` that runs a benchmark in a checkout."""
    return ".".join(benchmark_file(checkout, name).relative_to(checkout).with_suffix("").parts)
