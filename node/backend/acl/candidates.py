"""Finds the rows of a large list that a token may be able to read, without visiting the others. Pure.

A token's rules divide the sorted names of a resource into ranges that it can and cannot read. Each page of a list is
sorted by name once, for all tokens, and is then searched for the ends of those ranges.

The rows that are found are only *candidates*. The check of each row decides, so a mistake here can hide a row, but
never reveal one.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from itertools import batched
from typing import Any

import msgspec

from node.backend.fairness.pages import Candidates, Page
from raftstate.acl import READ, Authorizer
from raftstate.state.ordered_rows import prefix_end

RULES_MAX = 1024
"""Finding the ranges of more rules would take too long for one step, so each row is checked instead."""
ROWS_PER_RULE_MIN = 8
"""With fewer rows, checking all of them is cheaper."""

Bounds = list[str]
"""The sorted names at which access changes. A name is readable if an odd number of them are not above it."""


class Column(msgspec.Struct, frozen=True):
    """A name in each row, to which the rules of a resource apply."""

    resource: str
    name_of: Callable[[Any], str]
    exempt: tuple[str, ...] = ()
    """Names that may be readable whatever the rules say."""


class Columns(msgspec.Struct, frozen=True):
    """The names that decide whether a row is visible."""

    columns: tuple[Column, ...]
    needs_all: bool = True
    """Whether each name must be readable. Otherwise one is enough."""

    def candidates(self, token: Authorizer, row_count: int) -> Candidates | None:
        """Return the search for a token's rows in a list; None if it would not spare any work."""
        rules_max = min(RULES_MAX, row_count // ROWS_PER_RULE_MIN)
        searches = [
            (column.name_of, readable_bounds(token, column))
            for column in self.columns
            if not token.allows_all(column.resource, READ) and _rule_count(token, column) <= rules_max
        ]
        if not searches or (len(searches) < len(self.columns) and not self.needs_all):
            return None
        if len(searches) == 1:
            ((name_of, bounds),) = searches
            return lambda page: _rows_at(page, _order_of(page, name_of).positions_within(bounds))
        combine = set.intersection if self.needs_all else set.union

        def search(page: Page) -> Sequence[Any]:
            found = [set(_order_of(page, name_of).positions_within(bounds)) for name_of, bounds in searches]
            return _rows_at(page, list(combine(*found)))

        return search


def readable_names(token: Authorizer, resource: str, names: list[str]) -> Sequence[str]:
    """Return the candidates among names, in their order."""
    search = Columns((Column(resource, str),)).candidates(token, len(names))
    return names if search is None or not names else search(Page(names))


def _rule_count(token: Authorizer, column: Column) -> int:
    return sum(map(len, token.rule_names(column.resource)))


def readable_bounds(token: Authorizer, column: Column) -> Bounds:
    """Return the ranges of names that a token can read. Access can change only where a rule's names start or end."""
    exact, prefixes = token.rule_names(column.resource)
    exact = [*exact, *column.exempt]
    starts = {"", *exact, *prefixes}
    ends = {*(name + "\0" for name in exact), *filter(None, map(prefix_end, prefixes))}
    bounds: Bounds = []
    for name in sorted(starts | ends):
        is_readable = name in column.exempt or token.allows(column.resource, name, READ)
        if is_readable != len(bounds) % 2:
            bounds.append(name)
    return bounds


class _Order:
    """A page's rows in the order of one name. It keeps nothing for each row if they are in that order already."""

    __slots__ = ("_highest", "_items", "_key", "_lowest", "_positions")

    def __init__(self, rows: Sequence[Any], name_of: Callable[[Any], str]) -> None:
        names = list(map(name_of, rows))
        ordered = sorted(names)
        self._lowest = ordered[0]
        self._highest = ordered[-1]
        self._items = rows
        self._key: Callable[[Any], str] | None = name_of
        self._positions: Sequence[int] = range(len(rows))
        if names != ordered:
            self._items = ordered
            self._key = None
            self._positions = array("I", sorted(self._positions, key=names.__getitem__))

    def positions_within(self, bounds: Bounds) -> Sequence[int]:
        """Return the positions of the rows whose names are readable, or of all if that is cheaper."""
        first = bisect_right(bounds, self._lowest)
        last = bisect_right(bounds, self._highest, first)
        if first == last:
            return self._positions if first % 2 else ()
        if last - first > len(self._positions):
            return self._positions
        cuts = [0] if first % 2 else []
        cuts += [bisect_left(self._items, name, key=self._key) for name in bounds[first:last]]
        if last % 2:
            cuts.append(len(self._positions))
        return [position for start, end in batched(cuts, 2, strict=True) for position in self._positions[start:end]]


def _order_of(page: Page, name_of: Callable[[Any], str]) -> _Order:
    order: _Order | None = page.orders.get(name_of)
    if order is None:
        order = _Order(page.rows, name_of)
        page.orders[name_of] = order
    return order


def _rows_at(page: Page, positions: Sequence[int]) -> Sequence[Any]:
    if not positions:
        return ()
    if len(positions) == len(page.rows):
        return page.rows
    return [page.rows[position] for position in sorted(positions)]
