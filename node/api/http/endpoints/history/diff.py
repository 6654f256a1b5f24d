"""The difference between two versions of a row, as lines for people. Pure, and bounded for any input."""

import json
from collections.abc import Iterator, Mapping, Sequence
from difflib import SequenceMatcher
from itertools import islice
from typing import Any

from node.api.desired_state.plan import DIFF_CHARS_MAX, differences, flatten
from raftstate.model.values.equality import is_identical
from raftstate.model.values.private_keys import redacted

LINES_MAX = 40
COMPARED_LINES_MAX = 200
"""Matching lines takes quadratic time."""
CONTEXT_CHARS = 30
_MORE = "  …"


def diff(before: Mapping[str, Any] | None, after: Mapping[str, Any] | None) -> list[str]:
    """Return the lines that were removed and added."""
    fields = differences(before or {}, after or {})
    lines = list(islice((line for field in fields for line in _field(*field)), LINES_MAX + 1))
    return [*lines[:LINES_MAX], _MORE] if len(lines) > LINES_MAX else lines


def _field(path: str, old: Any, new: Any) -> Iterator[str]:
    old, new = (redacted(value) if isinstance(value, str) else value for value in (old, new))
    if any(isinstance(value, str) and "\n" in value.rstrip("\n") for value in (old, new)):
        yield f"  {path}:"
        yield from _text(*([] if value is None else str(value).split("\n") for value in (old, new)))
        return
    if lines := _json_lines(path, old, new):
        yield from lines
        return
    yield from _value(path, old, new)


def _json_lines(path: str, old: Any, new: Any) -> list[str]:
    """Compare two JSON documents field by field, because one line would show only their first difference."""
    if not all(isinstance(text, str) and text.lstrip()[:1] in ("{", "[") for text in (old, new)):
        return []
    try:
        before, after = (flatten({path: json.loads(text)}) for text in (old, new))
    except ValueError, RecursionError:
        return []
    names = (name for name in {**before, **after} if not is_identical(before.get(name), after.get(name)))
    lines = (line for name in names for line in _value(_excerpt(name), before.get(name), after.get(name)))
    return list(islice(lines, LINES_MAX + 1))


def _value(path: str, old: Any, new: Any) -> Iterator[str]:
    texts = ["" if value is None else json.dumps(value, ensure_ascii=False) for value in (old, new)]
    shared = _shared_length(*texts)
    start = shared - CONTEXT_CHARS if shared > DIFF_CHARS_MAX - CONTEXT_CHARS else 0
    yield from (f"{sign} {path}: {_excerpt(text, start)}" for sign, text in zip("-+", texts, strict=True) if text)


def _text(old: list[str], new: list[str]) -> Iterator[str]:
    start = _shared_length(old, new)
    end = _shared_length(old[start:][::-1], new[start:][::-1])
    old, new = (lines[start : len(lines) - end] for lines in (old, new))
    matcher = SequenceMatcher(None, old[:COMPARED_LINES_MAX], new[:COMPARED_LINES_MAX])
    for tag, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if tag != "equal":
            yield from (f"-   {_excerpt(line)}" for line in old[old_start:old_end])
            yield from (f"+   {_excerpt(line)}" for line in new[new_start:new_end])
    if max(len(old), len(new)) > COMPARED_LINES_MAX:
        yield _MORE


def _shared_length(first: Sequence[str], second: Sequence[str]) -> int:
    different = (at for at, (one, other) in enumerate(zip(first, second, strict=False)) if one != other)
    return next(different, min(len(first), len(second)))


def _excerpt(text: str, start: int = 0) -> str:
    end = start + DIFF_CHARS_MAX
    return ("…" if start else "") + text[start:end] + ("…" if end < len(text) else "")
