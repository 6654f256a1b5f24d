"""What :mod:`benchmarks.releases` measures.

Each group is a context manager. It starts what both releases need, and yields the loads to apply to each.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache

from benchmarks.support.checkouts import Release
from benchmarks.support.turns import Side

Figures = Mapping[str, float]
"""Values by name. Higher is better if the name ends with ``/s`` or ``per_s``, and otherwise lower is."""
Releases = Sequence[Release]
Load = Callable[[Release], Figures]
"""Puts a load on a release, and returns what was measured."""


def timed(name: str, side_of: Callable[[Release], Side]) -> Load:
    """Return a load that takes one turn. A release's side is made when it is first needed."""
    cached = cache(side_of)

    def take_turn(release: Release) -> Figures:
        turn = cached(release)()
        return {f"{name}: {measure}": total / turn.operations for measure, total in turn.costs.items()}

    return take_turn
