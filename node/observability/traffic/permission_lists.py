"""Takes the permissions of a learned intention apart, and joins them. Pure."""

import re
from collections.abc import Iterable, Iterator
from urllib.parse import unquote

from node.observability.traffic.request_rules import EVERY_REQUEST, Rule, reduced, rule_of
from proxy.authz import Decision
from raftstate.model.proxy.path_patterns import allowing_regex, escaped, is_pattern
from raftstate.model.rows.intention import WILDCARD, HTTPMatch, Intention, Permission

JOINED_CHARS_MAX = 2000
"""The length of a regex that joins several paths, if an intention would otherwise have too many permissions."""
_ELEMENT = r"\\[^Q]|\[[^\]\[\\]+\]|[^\\\[()|]"
_ALTERNATIVE = re.compile(rf"(?:{_ELEMENT})++")
_ALTERNATIVES = re.compile(rf"(?:{_ELEMENT})++(?:\|(?:{_ELEMENT})++)*")

Operation = tuple[str, str]
"""A method, and a regex for paths."""


def rule_for(permissions: Iterable[Permission]) -> Rule:
    """Return the rule of an intention with these permissions."""
    row = Intention(WILDCARD, WILDCARD, permissions=tuple(permissions))
    return rule_of(Decision(bool(row.permissions), row, "", row.permissions))


def decides(rule: Rule, method: str, path: str) -> bool:
    """Whether some clause matches all requests with a method, and a recorded path or pattern."""
    return bool(rule) and any(item.http == EVERY_REQUEST for item in reduced(rule, method, path))


def match_of(path: str) -> HTTPMatch:
    """Return the condition that allows a recorded path or pattern."""
    return HTTPMatch(path_regex=allowing_regex(path)) if is_pattern(path) else HTTPMatch(path_exact=path)


def alternatives_of(http: HTTPMatch) -> list[str]:
    """Undo `joined`: return a regex for each path of a condition. A prefix has none."""
    if http.path_exact:
        return [escaped(unquote(http.path_exact))]
    if _ALTERNATIVES.fullmatch(http.path_regex):
        return _ALTERNATIVE.findall(http.path_regex)
    return [http.path_regex] if http.path_regex else []


def operations_of(permission: Permission) -> list[Operation]:
    """Return each combination of the methods and the paths that a permission lists."""
    return [
        (method.upper(), regex) for regex in alternatives_of(permission.http) for method in permission.http.methods
    ]


def joined(matches: Iterable[HTTPMatch]) -> Iterator[HTTPMatch]:
    """Join the paths that have the same methods into a few regexes. Those with one segment stay as they are."""
    groups: dict[tuple[str, ...], list[str]] = {}
    for match in matches:
        regex = match.path_regex or allowing_regex(match.path_exact)
        changes_matching = ";" in regex or "%" in regex  # these affect how the whole regex is matched
        if changes_matching or match.path_exact.count("/") == 1:
            yield match
        else:
            groups.setdefault(match.methods, []).append(regex)
    for methods, regexes in sorted(groups.items()):
        lines = [regexes[0]]
        for regex in regexes[1:]:
            if len(lines[-1]) + len(regex) < JOINED_CHARS_MAX:
                lines[-1] += f"|{regex}"
            else:
                lines.append(regex)
        yield from (HTTPMatch(path_regex=line, methods=methods) for line in lines)
