"""Computes and formats the changes that make a cluster match the mesh files. No I/O."""

from __future__ import annotations

import dataclasses
import difflib
import itertools
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from cli.commands.apply_rows import INTENTION, KEY, POLICY, ROLE, DesiredState, Row, body_of
from cli.errors import UsageError
from raftstate.chain import INTENTIONS

ADD, CHANGE, DELETE = "+", "~", "-"
PART_BYTES, PART_ROWS = 256 * 1024, 1000
"""The size limits of one write, below the server's ``limits.command_bytes_max``."""
DIFF_CHARS_MAX = 160
"""The maximum length of a value in a diff."""


@dataclass(frozen=True)
class Change:
    """A row that differs from the files. ``before`` is None for an addition, and ``after`` for a deletion."""

    before: Row | None
    after: Row | None
    secrets: tuple[str, ...] = ()
    """The paths of the secrets that change. Their values are never shown."""

    @property
    def row(self) -> Row:
        """The row, as it will be or was."""
        row = self.after or self.before
        assert row is not None
        return row

    @property
    def sign(self) -> str:
        """``+``, ``~`` or ``-``."""
        return ADD if self.before is None else DELETE if self.after is None else CHANGE


def joined(parts: Iterable[tuple[str, DesiredState]]) -> DesiredState:
    """Merge the contents of several files. Raises :class:`UsageError` for a duplicate row."""
    whole = DesiredState()
    source_of: dict[tuple[str, str], str] = {}
    for source, wanted in parts:
        for row in wanted.rows:
            if (earlier := source_of.get((row.kind, row.name))) is not None:
                raise UsageError(f"{row.kind} {row.name} is given twice: in {earlier} and in {source}")
            source_of[row.kind, row.name] = source
        whole.rows += wanted.rows
        whole.kinds |= wanted.kinds
        whole.fully_listed |= wanted.fully_listed
        whole.entry_jwts |= {name: jwt or whole.entry_jwts.get(name) for name, jwt in wanted.entry_jwts.items()}
        whole.empty_files += wanted.empty_files
    return whole


def plan(wanted: DesiredState, stored: Iterable[Row], *, prune: bool = False) -> list[Change]:
    """Return the changes that make the cluster match the files, in dependency order."""
    prune = prune and not wanted.empty_files
    existing = {(row.kind, row.name): row for row in stored}
    named = {(row.kind, row.name) for row in wanted.rows}
    folders = {folder_of(row.name) for row in wanted.rows if row.kind == KEY}
    changes = [
        Change(before, row, wanted.changed_secrets.get((row.kind, row.name), ()))
        for row in wanted.rows
        if (before := existing.get((row.kind, row.name))) is None
        or before.shown() != row.shown()
        or (row.kind, row.name) in wanted.changed_secrets
    ]
    for key, row in existing.items():
        if key in named:
            continue
        whole = row.kind == INTENTION and row.name.partition(" => ")[2] in wanted.fully_listed
        pruned = prune and row.kind in wanted.kinds and (row.kind != KEY or folder_of(row.name) in folders)
        if whole or pruned:
            changes.append(Change(row, None))
    return sorted(changes, key=_order)


def folder_of(key: str) -> str:
    """Return the part of a key up to its last slash."""
    return key[: key.rfind("/") + 1]


def _order(change: Change) -> tuple[bool, int, str, str]:
    kind = change.row.kind
    rank = {POLICY: 0, ROLE: 1, INTENTION: 3, KEY: 4}.get(kind, 2)  # roles refer to policies
    return change.after is None, rank, kind, change.row.name


def parts_of(changes: Sequence[Change]) -> list[list[Change]]:
    """Split changes into atomic batches; a single batch if they fit into one write.

    Stopping after any batch never allows a call that both the old state and the files deny: deny rules are written
    before allow rules and deleted after them. Configuration entries refer to each other, so they stay together.
    """
    if len(changes) <= PART_ROWS and sum(map(_size, changes)) <= PART_BYTES:
        return [list(changes)] if changes else []
    parts: list[list[Change]] = []
    for _, group in itertools.groupby(sorted(changes, key=_safe_order), key=lambda change: _safe_order(change)[0]):
        room = 0
        for change in group:
            together = change.row.kind not in (INTENTION, KEY, POLICY, ROLE) and room != 0
            size = _size(change)
            if not together and (size > room or len(parts[-1]) >= PART_ROWS):
                parts.append([])
                room = PART_BYTES
            parts[-1].append(change)
            room = max(room - size, 1)
    return parts


def _size(change: Change) -> int:
    return len(json.dumps(_body(change)))


def _safe_order(change: Change) -> tuple[int, tuple[bool, int, str, str]]:
    row, deleted = change.row, change.after is None
    if row.kind == INTENTION:
        denies = row.fields.get("Action") == "deny"
        rank = (6 if denies else 5) if deleted else (2 if denies else 3)
    elif row.kind == INTENTIONS:  # its top-level JWT
        rank = 4 if row.fields else 1
    elif deleted:
        rank = 7
    else:
        rank = {POLICY: 0, ROLE: 0, KEY: 4}.get(row.kind, 1)
    return rank, _order(change)


def body(changes: Iterable[Change]) -> list[dict[str, Any]]:
    """Return the body for ``/v1/batch``. If any row has changed since it was read, the whole batch fails."""
    return [_body(change) for change in changes]


def _body(change: Change) -> dict[str, Any]:
    before, after = change.before, change.after
    index = before.index if before is not None else 0
    if after is None:
        return {"Verb": "delete", "Index": index, **body_of(change.row, deleted=True)}
    row = after if before is None else dataclasses.replace(after, id=before.id)
    return {"Verb": "set", "Index": index, **body_of(row)}


def lines_of(change: Change) -> Iterator[str]:
    """Yield the lines of a change: the row, then its diff."""
    yield f"{change.sign} {change.row.kind} {change.row.name}"
    if change.after is None:
        return
    before = _flat(change.before.shown()) if change.before is not None else {}
    after = _flat(change.after.shown())
    for path in dict.fromkeys((*before, *after)):
        old, new = before.get(path), after.get(path)
        if old == new:
            continue
        if isinstance(new, str) and "\n" in new:
            yield f"    {path}:"
            yield from (f"      {line}" for line in _text_lines(old if isinstance(old, str) else "", new))
        elif old is None:
            yield f"    {path}: {_format_value(new)}"
        elif new is None:
            yield f"    {path}: {_format_value(old)} -> (none)"
        else:
            yield f"    {path}: {_format_value(old)} -> {_format_value(new)}"
    yield from (f"    {path}: (changed)" for path in change.secrets)


def summary(changes: Iterable[Change]) -> str:
    """Return the number of additions, changes and deletions."""
    signs = [change.sign for change in changes]
    return f"{signs.count(ADD)} to add, {signs.count(CHANGE)} to change, {signs.count(DELETE)} to delete"


def _flat(value: Any, at: str = "") -> dict[str, Any]:
    """Return the leaves of a value by their paths."""
    if isinstance(value, Mapping) and value:
        parts = [_flat(item, f"{at}.{key}" if at else str(key)) for key, item in value.items()]
    elif isinstance(value, list) and value:
        parts = [_flat(item, f"{at}[{number}]") for number, item in enumerate(value)]
    else:
        return {at: value} if at else {}
    return {path: item for part in parts for path, item in part.items()}


def _text_lines(old: str, new: str) -> Iterator[str]:
    for line in difflib.ndiff(old.splitlines(), new.splitlines()):
        if not line.startswith("?"):
            yield _truncate(line).rstrip()


def _format_value(value: Any) -> str:
    return _truncate(json.dumps(value, ensure_ascii=False))


def _truncate(text: str) -> str:
    return text if len(text) <= DIFF_CHARS_MAX else f"{text[:DIFF_CHARS_MAX]}… ({len(text)} characters)"
