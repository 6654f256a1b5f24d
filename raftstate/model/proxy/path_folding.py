"""Finds the positions in recorded paths whose values are IDs without a known shape, such as user names. Pure.

The number of values proves nothing, because an API may have hundreds of fixed names at one position. But names recur,
while new IDs keep appearing. So the evidence is the values that were used only once. Each operation is judged
separately, so that ``/users/{any}/posts`` does not absorb ``/users/me/settings``.

A position becomes ``{any}`` if at least six of its values, and a third of all, were each used only once. For a path
with a single segment, that takes 16 values. Names that recur stay as they are, unless a caller has used more than 128
distinct requests and 48 values at one position, or has filled its table of 1,024. A full table first replaces names
of two segments that many operations follow, such as an owner and a repository. The methods of gRPC are never
replaced. In a path with more than 16 segments, no position becomes ``{any}`` in this way.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from raftstate.model.proxy.path_patterns import ANY

SINGLE_USES_MIN = 6
"""A position is variable if this many of its values, and a third of all, were each used only once."""
SINGLE_USES_AT_ROOT_MIN = 16
"""For the first segment, unless the rest of the path is fixed. Folding it allows the most."""
SCATTERED_USES_MIN = 24
"""The single uses that are needed if they are spread over the values of another position, such as a few tenants."""
NAME_USES_MIN = 4
"""A value that precedes or follows this many others may be a name, even if IDs occur at the same position."""
SIBLINGS_MIN = 3
"""The values that are needed at a position that other operations have shown to be variable."""
OPERATIONS_MIN = 16
OPERATION_DEPTHS_MIN = 3
"""Two adjacent positions are a name if this many operations, of this many depths, follow several of their values."""

Parts = tuple[str, ...]
"""A method, followed by a path's segments. A suffix such as ``:cancel`` is a part of its own."""


class Fold(NamedTuple):
    """A pattern that replaces some rows."""

    pattern: Parts
    rows: int


def parts_of(method: str, path: str) -> Parts:
    """Split a request."""
    return tuple((method + path.replace(":", "/:")).split("/"))


def path_of(parts: Parts) -> str:
    """Undo `parts_of`."""
    return "/" + "/".join(parts[1:]).replace("/:", ":")


def folded_at(parts: Parts, positions: Iterable[int]) -> Parts:
    """Replace the parts at these positions with `ANY`."""
    result = list(parts)
    for position in positions:
        result[position] = _folded(parts[position])
    return tuple(result)


def folded_positions(parts: Parts) -> tuple[int, ...]:
    """Return the positions that have `ANY`."""
    return tuple(position for position, part in enumerate(parts) if part.endswith(ANY))


def _folded(part: str) -> str:
    if part in ("", ":"):
        return part
    return f":{ANY}" if part[0] == ":" else ANY


def folds_by_single_uses(used_once: Mapping[Parts, bool], uses_min: int = SINGLE_USES_MIN) -> list[Fold]:
    """Return the patterns for the positions at which many values were used only once, the best supported first."""
    single = [parts for parts, once in used_once.items() if once]
    if len(single) < uses_min:
        return []
    recurring = [parts for parts, once in used_once.items() if not once]
    names = {parts[1:end] for parts in recurring for end in range(2, len(parts) + 1)}
    search = _Search(uses_min, SINGLE_USES_AT_ROOT_MIN, names)
    recurring_by_form = _by_form(recurring)
    folds = []
    for form, rows in _by_form(single).items():
        for fold in search.folds(rows):
            if _count_matching(fold.pattern, recurring_by_form.get(form, ())) <= 2 * fold.rows:
                folds.append(fold)
    return _best_first(folds)


def folds_by_width(rows: Iterable[Parts], values_min: int) -> list[Fold]:
    """Return the patterns for the positions with many values, however often these were used."""
    search = _Search(values_min, values_min, set())
    return _best_first(fold for group in _by_form(rows).values() for fold in search.folds(group))


def folds_by_siblings(used_once: Mapping[Parts, bool]) -> list[Fold]:
    """Return the patterns for further operations on a position that is already folded for another one."""
    prefixes = {parts[1:position] for parts in used_once for position in folded_positions(parts)} - {()}
    groups: dict[Parts, list[bool]] = {}
    for parts, once in used_once.items() if prefixes else ():
        for position in range(2, len(parts)):
            if parts[1:position] in prefixes:
                groups.setdefault(folded_at(parts, [position]), []).append(once)
    return [Fold(pattern, len(uses)) for pattern, uses in groups.items() if len(uses) >= SIBLINGS_MIN and any(uses)]


def prefixes_of_names(rows: Sequence[Parts], at: int = 1) -> Iterator[Parts]:
    """Yield the beginnings of paths that a name of two parts follows, as in ``/repos/OWNER/REPOSITORY/issues``.

    Each owner has few repositories and each repository few calls. So the other searches would keep the owner, and
    take the operation for an ID. The ``rows`` agree before the position ``at``.
    """
    operations: dict[Parts, set[Parts]] = {}
    groups: dict[str, list[Parts]] = {}
    for parts in rows:
        if len(parts) > at + 2:
            operations.setdefault((parts[0], *parts[at + 2 :]), set()).add(parts[at : at + 2])
            groups.setdefault(parts[at], []).append(parts)
    if _precedes_names(operations):
        yield rows[0][1:at]
        return
    for group in groups.values():
        if len(group) >= OPERATIONS_MIN:
            yield from prefixes_of_names(group, at + 1)


def by_operation(rows: Iterable[Parts], prefixes: Set[Parts]) -> dict[Parts, list[Parts]]:
    """Group the rows that differ only in the name after one of the `prefixes_of_names`. The others stay alone."""
    positions = sorted({len(prefix) + 1 for prefix in prefixes})
    groups: dict[Parts, list[Parts]] = {}
    for parts in rows:
        at = next((at for at in positions if len(parts) > at + 2 and parts[1:at] in prefixes), 0)
        groups.setdefault(folded_at(parts, (at, at + 1)) if at else parts, []).append(parts)
    return groups


def _precedes_names(operations: Mapping[Parts, Set[Parts]]) -> bool:
    shared = {key: names for key, names in operations.items() if (ANY, ANY) in names or _varies(names, SIBLINGS_MIN)}
    if len(shared) < OPERATIONS_MIN or len(set(map(len, shared))) < OPERATION_DEPTHS_MIN:
        return False
    names = {name for group in shared.values() for name in group}
    return (ANY, ANY) in names or _varies(names, SINGLE_USES_MIN)


def _varies(names: Set[Parts], values_min: int) -> bool:
    return len(names) >= values_min and all(len(set(column)) >= values_min for column in zip(*names, strict=True))


def _best_first(folds: Iterable[Fold]) -> list[Fold]:
    return sorted(folds, key=lambda fold: -fold.rows / len(folded_positions(fold.pattern)) ** 2)


def _by_form(rows: Iterable[Parts]) -> dict[Parts, list[Parts]]:
    groups: dict[Parts, list[Parts]] = {}
    for parts in rows:
        groups.setdefault((parts[0], *map(_folded, parts[1:])), []).append(parts)
    return groups


def _count_matching(pattern: Parts, rows: Iterable[Parts]) -> int:
    positions = folded_positions(pattern)
    return sum(folded_at(parts, positions) == pattern for parts in rows)


class _Search(NamedTuple):
    """Divides rows by their names, until only variable positions differ."""

    uses_min: int
    root_uses_min: int
    names: Set[Parts]
    """The beginnings of the paths that recur."""

    def folds(self, rows: Sequence[Parts]) -> Iterator[Fold]:
        if len(rows) < self.uses_min:
            return
        columns = enumerate(map(Counter, zip(*rows, strict=True)))
        varying = {position: counts for position, counts in columns if len(counts) > 1}
        singles = {position: self._singles(rows, position, counts) for position, counts in varying.items()}
        has_fixed_rest = len(varying) == 1 and len(rows[0]) > 2
        root_min = self.uses_min if has_fixed_rest else self.root_uses_min
        named = [
            position
            for position, counts in varying.items()
            if singles[position] < max(root_min if position == 1 else self.uses_min, len(counts) / 3)
        ]
        if named:
            position = min(named, key=lambda item: len(varying[item]))
            groups = _divided(rows, position, varying[position].keys())
            scattered = [item for item in varying if singles[item] >= SCATTERED_USES_MIN and item not in named]
            if len(named) == 1 and scattered and max(map(len, groups)) < 2 * self.uses_min:
                yield from (Fold(folded_at(group[0], scattered), len(group)) for group in groups if len(group) > 1)
                return
        else:
            position = max(varying, key=lambda item: max(varying[item].values()))
            frequent = {value for value, count in varying[position].items() if count >= NAME_USES_MIN}
            if not frequent:
                yield Fold(folded_at(rows[0], varying), len(rows))
                return
            groups = _divided(rows, position, frequent)
        for group in groups:
            yield from self.folds(group)

    def _singles(self, rows: Sequence[Parts], position: int, counts: Counter[str]) -> float:
        """Count the values that only one row has. Those that recur in other operations count half."""
        singles = [parts[1 : position + 1] for parts in rows if counts[parts[position]] == 1]
        return len(singles) - sum(prefix in self.names for prefix in singles) / 2


def _divided(rows: Iterable[Parts], position: int, values: Set[str]) -> list[list[Parts]]:
    """Return a group of rows for each of the ``values``, and one for the other rows."""
    groups: dict[str | None, list[Parts]] = {}
    for parts in rows:
        groups.setdefault(parts[position] if parts[position] in values else None, []).append(parts)
    return list(groups.values())
