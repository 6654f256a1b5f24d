"""Computes and formats the changes that make a cluster match the files given to ``lictor apply``. No I/O.

A *row* is one object: an intention, configuration entry, ACL policy, ACL role or KV key.
"""

import dataclasses
import difflib
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from node.api.desired_state.rows import INTENTION, KEY, POLICY, ROLE, DesiredState, Row, batch_operation
from raftstate.entries import INTENTIONS
from raftstate.model.values.equality import is_identical
from raftstate.model.values.private_keys import redacted
from raftstate.user_errors import UsageError

ADD = "+"
CHANGE = "~"
DELETE = "-"
DIFF_CHARS_MAX = 160
"""The maximum length of a value in a diff."""


@dataclass(frozen=True)
class Change:
    """A row that differs from the files. ``before`` is None for an addition; ``after`` is None for a deletion."""

    before: Row | None
    after: Row | None
    secrets: tuple[str, ...] = ()
    """The paths of the secrets that change. Their values are never shown."""

    @property
    def row(self) -> Row:
        """The new row or, for a deletion, the old one."""
        row = self.after or self.before
        assert row is not None
        return row

    @property
    def sign(self) -> str:
        """``+``, ``~`` or ``-``."""
        if self.before is None:
            return ADD
        if self.after is None:
            return DELETE
        return CHANGE


def merge_states(parts: Iterable[tuple[str, DesiredState]]) -> DesiredState:
    """Merge the contents of several files. Raises :class:`UsageError` for a duplicate row."""
    merged = DesiredState()
    source_of: dict[tuple[str, str], str] = {}
    for source, desired in parts:
        for row in desired.rows:
            if (first_source := source_of.get((row.kind, row.name))) is not None:
                raise UsageError(f"{row.kind} {row.name} is given twice: in {first_source} and in {source}")
            source_of[row.kind, row.name] = source
        merged.rows += desired.rows
        merged.kinds |= desired.kinds
        merged.fully_listed |= desired.fully_listed
        merged.entry_jwts |= {name: jwt or merged.entry_jwts.get(name) for name, jwt in desired.entry_jwts.items()}
        for name, meta in desired.entry_metas.items():
            merged.entry_metas[name] = meta or merged.entry_metas.get(name, {})
        merged.empty_files += desired.empty_files
    return merged


def plan(desired: DesiredState, stored: Iterable[Row], *, prune: bool = False) -> list[Change]:
    """Return the changes that make the cluster match the files, in dependency order."""
    prune = prune and not desired.empty_files
    existing = {(row.kind, row.name): row for row in stored}
    listed_keys = {(row.kind, row.name) for row in desired.rows}
    folders = {folder_of(row.name) for row in desired.rows if row.kind == KEY}
    changes = []
    for row in desired.rows:
        key = (row.kind, row.name)
        before = existing.get(key)
        looks_unchanged = before is not None and is_identical(before.public_fields(), row.public_fields())
        if not looks_unchanged or key in desired.changed_secrets:
            changes.append(Change(before, row, desired.changed_secrets.get(key, ())))
    for key, row in existing.items():
        if key in listed_keys:
            continue
        is_fully_listed = row.kind == INTENTION and row.name.partition(" => ")[2] in desired.fully_listed
        is_pruned = prune and row.kind in desired.kinds and (row.kind != KEY or folder_of(row.name) in folders)
        if is_fully_listed or is_pruned:
            changes.append(Change(row, None))
    return sorted(changes, key=_order)


def removes_jwt(change: Change) -> bool:
    """Whether a change of a ``service-intentions`` entry's own fields removes its JWT."""
    return change.before is not None and "JWT" in change.before.fields and "JWT" not in change.row.fields


def folder_of(key: str) -> str:
    """Return the part of a key up to its last slash."""
    return key[: key.rfind("/") + 1]


def _order(change: Change) -> tuple[bool, int, str, str]:
    kind = change.row.kind
    rank = {POLICY: 0, ROLE: 1, INTENTION: 3, KEY: 4}.get(kind, 2)  # roles refer to policies
    return change.after is None, rank, kind, change.row.name


def batch_body(changes: Iterable[Change]) -> list[dict[str, Any]]:
    """Return the body for ``/v1/batch``. If any row has changed since it was read, the whole batch fails."""
    return [_operation(change) for change in changes]


def _operation(change: Change) -> dict[str, Any]:
    before = change.before
    after = change.after
    index = before.index if before is not None else 0
    if after is None:
        return {"Verb": "delete", "Index": index, **batch_operation(change.row, deleted=True)}
    row = after if before is None else dataclasses.replace(after, id=before.id)
    if row.kind == INTENTION and before is not None and "Ports" in before.fields:  # omitted ones would be kept
        row = dataclasses.replace(row, fields={"Ports": [], **row.fields})
    if row.kind == INTENTIONS and before is not None and "Meta" in before.fields:  # likewise
        row = dataclasses.replace(row, fields={"Meta": {}, **row.fields})
    return {"Verb": "set", "Index": index, **batch_operation(row)}


def diff_lines(change: Change) -> Iterator[str]:
    """Yield the lines of a change: the row, then its diff."""
    yield f"{change.sign} {change.row.kind} {change.row.name}"
    if change.after is None:
        return
    before = change.before.public_fields() if change.before is not None else {}
    for path, old, new in differences(before, change.after.public_fields()):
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


def differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    """Yield the path, the old value and the new value of each field that differs. None stands for no value."""
    for name in {**before, **after}:
        old = before.get(name)
        new = after.get(name)
        if name == "Permissions" and isinstance(old, list) and isinstance(new, list):
            yield from _permission_differences(old, new)
        else:
            yield from _different_leaves(name, old, new)


def _permission_differences(old: list[Any], new: list[Any]) -> Iterator[tuple[str, Any, Any]]:
    """Leave out the permissions that only have another number. Order matters, so one that is moved is shown."""
    old_texts, new_texts = ([json.dumps(item, sort_keys=True) for item in items] for items in (old, new))
    matcher = difflib.SequenceMatcher(None, old_texts, new_texts, autojunk=False)
    for tag, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if tag == "equal":
            continue
        if old_end - old_start == new_end - new_start == 1:
            yield from _different_leaves(f"Permissions[{new_start}]", old[old_start], new[new_start])
            continue
        for position in range(old_start, old_end):
            yield from _different_leaves(f"Permissions[{position}]", old[position], None)
        for position in range(new_start, new_end):
            yield from _different_leaves(f"Permissions[{position}]", None, new[position])


def _different_leaves(name: str, old: Any, new: Any) -> Iterator[tuple[str, Any, Any]]:
    before = flatten(old, name)
    after = flatten(new, name)
    for path in {**before, **after}:
        if not is_identical(before.get(path), after.get(path)):
            yield path, before.get(path), after.get(path)


def summary(changes: Iterable[Change]) -> str:
    """Return the number of additions, changes and deletions."""
    signs = [change.sign for change in changes]
    return f"{signs.count(ADD)} to add, {signs.count(CHANGE)} to change, {signs.count(DELETE)} to delete"


def flatten(value: Any, prefix: str = "") -> dict[str, Any]:
    """Return the leaves of a value by their paths."""
    if isinstance(value, Mapping) and value:
        parts = [flatten(item, f"{prefix}.{key}" if prefix else str(key)) for key, item in value.items()]
    elif isinstance(value, list) and value:
        parts = [flatten(item, f"{prefix}[{number}]") for number, item in enumerate(value)]
    else:
        return {prefix: value} if prefix else {}
    return {path: item for part in parts for path, item in part.items()}


def _text_lines(old: str, new: str) -> Iterator[str]:
    for line in difflib.ndiff(redacted(old).splitlines(), redacted(new).splitlines()):
        if not line.startswith("?"):
            yield _truncate(line).rstrip()


def _format_value(value: Any) -> str:
    return _truncate(json.dumps(redacted(value) if isinstance(value, str) else value, ensure_ascii=False))


def _truncate(text: str) -> str:
    return text if len(text) <= DIFF_CHARS_MAX else f"{text[:DIFF_CHARS_MAX]}… ({len(text)} characters)"
