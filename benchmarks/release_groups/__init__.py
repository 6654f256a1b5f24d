"""What :mod:`benchmarks.releases` measures.

Each group is a context manager. It starts what both releases need, and yields the loads to apply to each.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from benchmarks.support.checkouts import Release

Figures = Mapping[str, float]
"""Values by name. Higher is better if the name ends with ``/s`` or ``per_s``, and otherwise lower is."""
Releases = Sequence[Release]
Load = Callable[[Release], Figures]
"""Puts a load on a release, and returns what was measured."""
