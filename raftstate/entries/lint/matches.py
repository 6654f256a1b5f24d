"""Reasoning about request conditions: whether one match includes another, and whether one contradicts itself.

The answers are conservative. A relation that cannot be proved is not reported, which is the case for most regular
expressions.
"""

import re
from itertools import permutations

from msgspec.structs import replace

from raftstate.model.proxy.plan import Match, QueryCondition
from raftstate.model.rows.intention import HeaderMatch
from raftstate.model.values.regex import compile_regex

CONDITIONS_MAX = 16
"""The maximum number of a match's header and query conditions that are compared with each other."""
_PREFIX_REGEX = re.compile(r"\^?([\w/~-]*)(?:\.\*|\(\.\*\))\$?", re.ASCII)
_RELATIVE_REGEX = re.compile(r"\^?[A-Za-z0-9]{2}[^|]*")


def includes(first: Match, second: Match) -> bool:
    """Whether ``first`` matches every request that ``second`` does."""
    methods = {method.upper() for method in first.methods}
    if methods and not (second.methods and methods.issuperset(method.upper() for method in second.methods)):
        return False
    return (
        _includes_path(first, second)
        and all(any(_implies(condition, required) for condition in _headers(second)) for required in first.header)
        and all(
            any(_implies(condition, _as_header(required)) for condition in _query(second))
            for required in first.query_param
        )
    )


def contradiction(match: Match) -> str:
    """Return why no request can satisfy a match; empty if some request might."""
    if "?" in (path := match.path_exact or match.path_prefix):
        return f"the path {path[:80]!r} contains '?', but paths are matched without the query string"
    if _RELATIVE_REGEX.fullmatch(match.path_regex):
        return f"the regex {match.path_regex[:80]!r} must match the whole path, which begins with '/'"
    for noun, conditions in (("header", _headers(match)), ("query parameter", _query(match))):
        for first, second in permutations(conditions, 2):
            if _excludes(first, second):
                return f"its conditions on the {noun} {first.name[:80]!r} contradict each other"
    return ""


def _includes_path(first: Match, second: Match) -> bool:
    prefix = _whole_prefix(first)
    if prefix in ("", "/"):
        return True
    if second.case_insensitive and not first.case_insensitive:
        return False
    fold = str.lower if first.case_insensitive else str
    if prefix is not None:
        return fold(second.path_exact or _whole_prefix(second) or "").startswith(fold(prefix))
    if first.path_exact:
        return fold(first.path_exact) == fold(second.path_exact)
    if second.path_exact:
        return _matches_regex(first.path_regex, second.path_exact, fold=first.case_insensitive)
    return first.path_regex == second.path_regex


def _whole_prefix(match: Match) -> str | None:
    """Return the path prefix that a match is equivalent to, such as ``/api/`` for ``/api/.*``; otherwise None."""
    if match.path_regex:
        parts = _PREFIX_REGEX.fullmatch(match.path_regex)
        return parts[1] if parts else None
    return None if match.path_exact else match.path_prefix


def _matches_regex(pattern: str, text: str, *, fold: bool = False) -> bool:
    try:
        return compile_regex(pattern, ignore_case=fold).fullmatch(text) is not None
    except ValueError:
        return False


def _headers(match: Match) -> list[HeaderMatch]:
    return list(match.header[:CONDITIONS_MAX])


def _query(match: Match) -> list[HeaderMatch]:
    return [_as_header(condition) for condition in match.query_param[:CONDITIONS_MAX]]


def _as_header(condition: QueryCondition) -> HeaderMatch:
    return HeaderMatch(condition.name, condition.present, condition.exact, regex=condition.regex)


def with_lower_case_headers(match: Match) -> Match:
    """Return a match in the form that this module compares. Header names ignore case; parameter names do not."""
    return replace(match, header=tuple(replace(header, name=header.name.lower()) for header in match.header))


def _implies(known: HeaderMatch, required: HeaderMatch) -> bool:
    """Whether a request that satisfies ``known`` also satisfies ``required``."""
    if known == required:
        return True
    if known.name != required.name or known.invert or required.invert:
        return False
    if required.present:
        return True
    if known.ignore_case and not required.ignore_case:
        return False
    if known.exact:
        return _accepts(required, known.exact)
    if known.prefix and (required.prefix or required.contains):
        return _accepts(required, known.prefix)
    return bool(known.suffix and (required.suffix or required.contains)) and _accepts(required, known.suffix)


def _excludes(first: HeaderMatch, second: HeaderMatch) -> bool:
    """Whether no single value satisfies both conditions."""
    if first.name != second.name or first.invert:
        return False
    if second.invert:
        return _implies(first, replace(second, invert=False))
    if not first.exact or second.present or (first.ignore_case and not second.ignore_case):
        return False
    return not _accepts(second, first.exact)


def _accepts(condition: HeaderMatch, value: str) -> bool:
    if condition.regex:
        return _matches_regex(condition.regex, value)
    fold = str.lower if condition.ignore_case else str
    if condition.exact:
        return fold(value) == fold(condition.exact)
    if condition.prefix:
        return fold(value).startswith(fold(condition.prefix))
    if condition.suffix:
        return fold(value).endswith(fold(condition.suffix))
    return bool(condition.contains) and fold(condition.contains) in fold(value)
