"""Finds paths that are written as a pattern of another product, such as ``/admin/*``, and so match too little. Pure.

Such a path is valid, and every write warns of it. In a denial, a star opens access. So the commands and the web UI
also refuse one that the stored intention lacks.

The API, an import, an undo and an agent's bootstrap entries accept the star with a warning. ``lictor check`` names
the stored denials that have one.
"""

import re
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple

from raftstate.model.rows.intention import DENY, peer_reference
from raftstate.model.values.input_warnings import warn

WARNINGS_MAX = 50
SHOWN_CHARS_MAX = 200
_REGEX = "PathRegex"
_FIELDS = {"exact": "PathExact", "prefix": "PathPrefix", "regex": _REGEX}
"""By the ``Match`` of an ``http-route``."""
_PARAMETER = r"\{[A-Za-z_*][\w.*-]*\}|(?<=/):[A-Za-z_]\w*"
_IN_PATH = re.compile(rf"({_PARAMETER}|\*+)")
_REGEX_TOKEN = re.compile(
    r"\\Q.*?(?:\\E|$)|\\[pPx]\{[^}]*\}|\\[pP].|\\[^/]|\[\^?\]?(?:\[:\w+:\]|\\.|[^\]\\])*\]"
    rf"|(?P<parameter>{_PARAMETER})|[/A-Za-z_-](?P<star>\*)(?=$|[/$|)]|\\/|\\?\.\w)"
)
"""Skips escapes and classes. A star is suspect if it repeats one plain character at the end of a segment."""
_OPEN_REGEX = re.compile(r"\^[^$|]*(?<!\\)[A-Za-z0-9_-]|\^[^$|]+/|(?:/[\w.~-]+)+/")
"""One that is written as if it matched the start of a path."""
_SPECIAL = re.compile(r"[\\.+?()\[\]{}|^$]")


class LiteralPattern(NamedTuple):
    """One such path."""

    field: str
    value: str
    text: str
    """What it matches, and the right spelling."""
    has_star: bool


def literal_pattern(field: str, value: str) -> LiteralPattern | None:
    """Check the value of ``PathExact``, ``PathPrefix`` or ``PathRegex``."""
    return _in_regex(value) if field == _REGEX else _in_path(field, value)


def _in_path(field: str, path: str) -> LiteralPattern | None:
    parts = _IN_PATH.split(path)
    if len(parts) == 1:
        return None
    if len(parts) == 3 and not parts[2] and not parts[1].strip("*"):
        spelling = f"the prefix {_quoted(parts[0])}"
    else:
        spelling = f"the regex {_quoted(_as_regex(parts, is_prefix=field == 'PathPrefix'))}"
    has_star = "*" in path
    text = f"{_quoted(path)} matches {parts[1][:40]} literally, not as a wildcard: use {spelling}"
    return LiteralPattern(field, path, text + (r". A real star is \* in a regex" if has_star else ""), has_star)


def _as_regex(parts: list[str], *, is_prefix: bool) -> str:
    """Translate a path that is split into literals and placeholders."""
    regex = ""
    for position, part in enumerate(parts):
        if position % 2 == 0:
            regex += _SPECIAL.sub(r"\\\g<0>", part)
        else:
            is_last = position == len(parts) - 2 and not parts[-1]
            regex += ".*" if "**" in part or "..." in part or (is_last and "*" in part) else "[^/]+"
    return f"{regex}.*" if is_prefix and not regex.endswith(".*") else regex


def _in_regex(regex: str) -> LiteralPattern | None:
    found = [token for token in _REGEX_TOKEN.finditer(regex) if token.lastgroup]
    has_star = any(token["star"] for token in found)
    if has_star:
        problem = "has a * that repeats the character before it, and is no wildcard"
    elif found:
        problem = f"matches {found[0]['parameter'][:40]} literally, not as a wildcard"
    elif _OPEN_REGEX.fullmatch(regex):
        problem = "must match the whole path, so it matches no longer one"
    else:
        return None
    spelling = _REGEX_TOKEN.sub(_corrected, regex) if found else f"{regex.removeprefix('^')}.*"
    text = f"the regex {_quoted(regex)} {problem}: use {_quoted(spelling)}"
    return LiteralPattern(_REGEX, regex, text + (r". A real star is \*" if has_star else ""), has_star)


def _corrected(token: re.Match[str]) -> str:
    if token["star"]:
        return f"{token[0][:-1]}.*"
    return "[^/]+" if token["parameter"] else token[0]


def _quoted(text: str) -> str:
    """Unlike `repr`, this keeps backslashes single, so that a regex can be copied."""
    shown = text[:SHOWN_CHARS_MAX]
    return f"'{shown}'" if shown.isprintable() else repr(shown)


def _patterns(value: Any, at: str) -> Iterator[tuple[str, LiteralPattern]]:
    """Yield those in a JSON value, each with the position of its match."""
    if isinstance(value, list | tuple):
        for position, item in enumerate(value):
            yield from _patterns(item, f"{at}[{position}]")
    elif isinstance(value, Mapping):
        paths = [(field, value.get(field)) for field in _FIELDS.values()]
        if at.endswith(".Path") and value.get("Match") in _FIELDS:
            paths.append((_FIELDS[value["Match"]], value.get("Value")))
        for field, path in paths:
            if isinstance(path, str) and (pattern := literal_pattern(field, path)):
                yield at, pattern
        for key, item in value.items():
            if key not in ("Meta", "Config", "Set", "Add"):  # their keys are the user's
                yield from _patterns(item, f"{at}.{key}" if at else key)


def warn_of_literal_patterns(kind: str, name: str, fields: Mapping[str, Any]) -> None:
    """Check a valid entry, or an ``intention``. An entry's intentions get the same warnings as single ones."""
    if kind == "service-intentions":
        for pair, source in intentions_of(name, fields).items():
            warn_of_literal_patterns("intention", pair, source)
        return
    for at, pattern in islice(_patterns(fields, ""), WARNINGS_MAX):
        warn(f"{kind} {name!r}: {at}: {pattern.text}")


def intentions_of(service: str, entry: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Return the sources of a valid ``service-intentions`` entry, by names such as ``web => api``."""
    return {
        f"{peer_reference((source.get('Peer') or '').lower(), source['Name'])} => {service}": source
        for source in entry.get("Sources") or ()
    }


def starred_denials(intention: Mapping[str, Any]) -> list[LiteralPattern]:
    """Return the paths with a star in the denials of an intention, or of an entry's source."""
    denials = [item for item in intention.get("Permissions") or () if item.get("Action") == DENY]
    return [pattern for _, pattern in _patterns(denials, "") if pattern.has_star]


def new_star_problem(name: str, intention: Mapping[str, Any], stored: Mapping[str, Any] | None) -> str:
    """Return why an intention is refused; empty if each star in its denials is already in the ``stored`` one."""
    known = set(starred_denials(stored or {}))
    pattern = next((item for item in starred_denials(intention) if item not in known), None)
    return f"intention {name!r}: a denial would not deny what it seems to: {pattern.text}" if pattern else ""


def new_star_in_entry(service: str, entry: Mapping[str, Any], stored: Mapping[str, Any] | None) -> str:
    """Like `new_star_problem`, for a ``service-intentions`` entry."""
    before = intentions_of(service, stored or {})
    problems = (
        new_star_problem(name, item, before.get(name)) for name, item in intentions_of(service, entry).items()
    )
    return next(filter(None, problems), "")
