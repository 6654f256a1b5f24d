"""The recorded requests from one service to another, as sidecars, agents and servers keep them. Pure."""

import re
from collections.abc import Iterable, Iterator

from raftstate.model.proxy.path_folding import (
    Fold,
    Parts,
    by_operation,
    folded_at,
    folded_positions,
    folds_by_siblings,
    folds_by_single_uses,
    folds_by_width,
    parts_of,
    path_of,
    prefixes_of_names,
)
from raftstate.model.proxy.path_patterns import AMBIGUOUS, ANY, REST, folded_by_shape, is_pattern, may_fold
from raftstate.model.proxy.path_secrets import without_secrets
from raftstate.model.proxy.traffic import UNRECORDED, ObservedRequest

ROWS_MAX = 1024
"""Folding cannot be undone, so the table has room for several calls of each operation."""
ROWS_AFTER_FOLDING = ROWS_MAX * 3 // 4
ROOM_MIN = ROWS_MAX // 16
"""If folding frees fewer rows than this, weaker evidence is accepted."""
SUMMARY_ROWS = 128
"""A summary counts as full with more rows than an intention has permissions."""
WIDE_VALUES_MIN = 48
"""In a full table, a position with this many values is folded even if they recur."""
VALUES_MIN = 3
PATH_CHARS_MAX = 512
METHOD_CHARS_MAX = 32
FOLDED_PARTS_MAX = 16
"""The positions of deeper paths are not compared. That cost grows with the cube of the depth, and a request waits."""
_NO_PATTERN = re.compile("%(?:2F|5C|7F|[01])", re.IGNORECASE)
"""No pattern can stand for a path with an escaped slash or a control character."""

Key = tuple[str, str]
"""A method, and a path or pattern. See also `key_of_start`."""


def key_of_start(method: str, start: str) -> Key:
    """Return the key for `ObservedRequest.start`; `UNRECORDED` if that is empty.

    The method gets a space and the start's ending. So only the segments are folded, and only with those of its kind.
    """
    if not start:
        return UNRECORDED
    segments, _, last = start.rpartition("/")
    return (f"{method} {last}", segments or "/") if last in (REST, AMBIGUOUS) else (f"{method} ", start)


def _escaped(method: str, path: str) -> Key:
    return method, path if " " in method else path.replace("{", "%7B")


class RequestTable:
    """When each request was last seen. A full table folds the positions that vary, and else records no details."""

    def __init__(self) -> None:
        self._rows: dict[Key, tuple[float, bool]] = {}
        """The time of the last request, and whether it was the only one."""
        self._folded: dict[int, dict[tuple[int, ...], None]] = {}
        """By number of parts: the positions at which some row has `ANY`."""
        self._until: dict[Key, float] = {}
        """When a request was last known to be in flight."""
        self._is_stuck = False
        self._has_dropped = False
        """Whether a merged row was `ObservedRequest.dropped`."""

    def record(self, method: str, path: str, now: float) -> None:
        """Add one request."""
        key = self._key_of(*_escaped(method, path))
        self._rows[key] = now, key not in self._rows

    def find(self, method: str, path: str) -> ObservedRequest | None:
        """Return the row that has recorded a request, if there is one."""
        key = _escaped(method, path)
        if key not in self._rows:
            key = self._row_for(*key)
        return self._request(key) if key in self._rows else None

    def merge(self, requests: Iterable[ObservedRequest]) -> None:
        """Add the rows of another table. Adding the same rows again changes nothing."""
        for item in requests:
            if item.start:
                key = self._key_of(*key_of_start(item.method, item.start))
            else:
                key = self._key_of(item.method, item.pattern or item.path.replace("{", "%7B"))
            is_new = key not in self._rows
            self._put(key, item.last, item.once, item.until)
            self._has_dropped |= item.dropped
            if is_new and ANY in key[1] and may_fold(*key):
                self._apply([Fold(parts_of(*key), 1)])

    def summarize(self) -> None:
        """Fold every position that looks variable. Further calls may refute that, so do not add to the result."""
        for find in (folds_by_single_uses, folds_by_siblings):
            while folds := find(self._foldable()):
                before = len(self._rows)
                self._apply(folds)
                if len(self._rows) == before:
                    break
        if len(self._rows) > SUMMARY_ROWS:
            self._fold_down(self._wide_positions(), SUMMARY_ROWS)

    def requests(self) -> tuple[ObservedRequest, ...]:
        """Return the rows."""
        return tuple(map(self._request, self._rows))

    def _request(self, key: Key) -> ObservedRequest:
        method, path = key
        last, once = self._rows[key]
        until = self._until.get(key, 0.0)
        if " " in method:
            method, _, ending = method.partition(" ")
            start = f"{path.removesuffix('/')}/{ending}" if ending else path
            return ObservedRequest(method, "", last, "", once, until, start=start)
        if is_pattern(path):
            return ObservedRequest(method, "", last, path, once, until)
        return ObservedRequest(method, path, last, "", once, until, self._has_dropped and key == UNRECORDED)

    def _key_of(self, method: str, path: str) -> Key:
        """Return the row for a request, and make room if it is new."""
        key = method, path
        if key in self._rows:
            return key
        key = self._row_for(method, path)
        if key in self._rows or key == UNRECORDED or len(self._rows) < ROWS_MAX:
            return key
        if self._is_stuck:
            return UNRECORDED
        self._make_room()
        return self._key_of(method, path)

    def _row_for(self, method: str, path: str) -> Key:
        """Return the row to which a request belongs. It may not exist yet."""
        if not path or len(path) > PATH_CHARS_MAX or len(method) > METHOD_CHARS_MAX or "/" in method:
            return UNRECORDED
        if not may_fold(method, path):
            if (cleaned := without_secrets(method, path)) == path:
                return method, path
            return UNRECORDED if _NO_PATTERN.search(cleaned) else (method, folded_by_shape(cleaned))
        key = method, folded_by_shape(path)
        if key not in self._rows:
            key = method, without_secrets(*key)
        if key in self._rows or not self._folded:
            return key
        return self._covering(key) or key

    def _covering(self, key: Key) -> Key | None:
        """Return another row whose pattern includes this one."""
        parts = parts_of(*key)
        for positions in self._folded.get(len(parts), ()):
            pattern = key[0], path_of(folded_at(parts, positions))
            if pattern != key and pattern in self._rows:
                return pattern
        return None

    def _put(self, key: Key, last: float, once: bool, until: float) -> None:
        if until:
            self._until[key] = max(until, self._until.get(key, 0.0))
        if (old := self._rows.get(key)) is None:
            self._rows[key] = last, once
        else:
            self._rows[key] = max(last, old[0]), once and old == (last, True)

    def _foldable(self) -> dict[Parts, bool]:
        return {parts_of(*key): once for key, (_, once) in self._rows.items() if _may_compare(*key)}

    def _wide_positions(self) -> list[Fold]:
        """Names that vary together, as in ``/api/users/list``, are not evidence for either position."""
        folds = folds_by_width(self._foldable(), WIDE_VALUES_MIN)
        return [fold for fold in folds if len(folded_positions(fold.pattern)) == 1 and fold.rows >= WIDE_VALUES_MIN]

    def _make_room(self) -> None:
        for folds in self._folds_by_evidence():
            self._fold_down(folds, ROWS_AFTER_FOLDING)
            if len(self._rows) <= ROWS_MAX - ROOM_MIN:
                return
        self._is_stuck = len(self._rows) >= ROWS_MAX

    def _folds_by_evidence(self) -> Iterator[list[Fold]]:
        rows = list(self._foldable())
        if prefixes := set(prefixes_of_names(rows)):
            yield [Fold(pattern, len(group)) for pattern, group in by_operation(rows, prefixes).items() if group[1:]]
        yield folds_by_single_uses(self._operations(prefixes))
        yield self._wide_positions()
        yield folds_by_siblings(self._operations(prefixes))
        yield folds_by_single_uses(self._operations(prefixes), VALUES_MIN)
        yield folds_by_width(self._operations(prefixes), VALUES_MIN)

    def _operations(self, prefixes: set[Parts]) -> dict[Parts, bool]:
        """Like `_foldable`, with the rows grouped `by_operation`."""
        once = self._foldable()
        if not prefixes:
            return once
        return {pattern: len(rows) == 1 and once[rows[0]] for pattern, rows in by_operation(once, prefixes).items()}

    def _fold_down(self, folds: Iterable[Fold], rows_wanted: int) -> None:
        """Apply only as many of the first ``folds`` as are needed."""
        chosen = []
        rows = len(self._rows)
        for fold in folds:
            if rows > rows_wanted:
                chosen.append(fold)
                rows -= fold.rows - 1
        self._apply(chosen)

    def _apply(self, folds: list[Fold]) -> None:
        """Replace the rows that these patterns include."""
        for pattern, _ in folds:
            self._folded.setdefault(len(pattern), {})[folded_positions(pattern)] = None
            self._rows.setdefault((pattern[0], path_of(pattern)), (0.0, False))
        methods = {pattern[0] for pattern, _ in folds}
        prefixes = tuple({path_of(pattern).partition("{")[0] for pattern, _ in folds})
        for key in [key for key in self._rows if key[0] in methods and key[1].startswith(prefixes)]:
            if may_fold(*key) and (covering := self._covering(key)) is not None:
                self._put(covering, self._rows.pop(key)[0], False, self._until.pop(key, 0.0))


def _may_compare(method: str, path: str) -> bool:
    return path.count("/") + path.count(":") <= FOLDED_PARTS_MAX and may_fold(method, path)


def cleaned_requests(requests: tuple[ObservedRequest, ...]) -> tuple[ObservedRequest, ...]:
    """Replace the secrets that release 0.14.0 has stored in some rows."""
    for item in requests:
        text = item.pattern or item.path
        if without_secrets(item.method, text) != text:
            return merge_requests([requests])
    return requests


def merge_requests(parts: Iterable[Iterable[ObservedRequest]]) -> tuple[ObservedRequest, ...]:
    """Merge the requests that several sidecars or workers recorded for one caller."""
    return _table_of(parts).requests()


def summarize_requests(parts: Iterable[Iterable[ObservedRequest]]) -> tuple[ObservedRequest, ...]:
    """Like `merge_requests`, with every position folded that looks variable."""
    table = _table_of(parts)
    table.summarize()
    return table.requests()


def _table_of(parts: Iterable[Iterable[ObservedRequest]]) -> RequestTable:
    table = RequestTable()
    for part in parts:
        table.merge(part)
    return table
