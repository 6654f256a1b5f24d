"""Finds in one pass which of many rules with regular expressions may match a request. Pure.

It only rules out. The caller still tries the remaining rules in their order, so the first match wins.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from raftstate.model.values.regex import compile_set

PATH: Final = "path"
HEADER: Final = "header"
PARAMETER: Final = "parameter"
PATTERNS_MIN: Final = 3
"""Fewer expressions are tried faster one by one."""
PATTERNS_MAX: Final = 512
"""In one set, whose memory is limited."""
TEXT_CHARS_MAX: Final = 1024
"""A longer text rules nothing out. Unlike a single expression, a set has no remedy for a text that needs a new state
of its automaton at each character."""
_ANY_TEXT: Final = r"\C*"
"""Ends each set. RE2 reports a lack of memory as no match, which would skip a denial."""


class RequiredRegex:
    """An expression that one of a subject's texts must match entirely, or else its rule cannot match."""

    def __init__(self, subject: str, name: str, pattern: str) -> None:
        """``subject``: `PATH`, `HEADER` or `PARAMETER`. ``name``: that of the header or parameter."""
        self.subject = subject
        self.name = name
        self.pattern = pattern


class _Group:
    """Expressions for the same texts, with the positions of their rules."""

    def __init__(self, subject: str, name: str, positions: list[int], compiled_set: Any) -> None:
        self.subject = subject
        self.name = name
        self._positions = positions
        self._match = compiled_set.Match

    def matching(self, text: str) -> list[int]:
        if len(text) > TEXT_CHARS_MAX:
            return self._positions
        numbers: list[int] = self._match(text.encode("utf-8", "surrogatepass")) or []
        last = len(self._positions)
        if last not in numbers:
            return self._positions
        return [self._positions[number] for number in numbers if number != last]


class Shortlist:
    """The expressions of a list of rules. Create it with `shortlist_of`."""

    def __init__(self, groups: list[_Group], others: list[int], read: Callable[[Any, str, str], list[str]]) -> None:
        self._groups = groups
        self._others = others
        self._read = read

    def positions(self, requests: Sequence[object]) -> list[int]:
        """Return, in order, the positions of the rules that any of the requests may match."""
        found: set[int] = set()
        for request in requests:
            for group in self._groups:
                for text in self._read(request, group.subject, group.name):
                    found.update(group.matching(text))
        return sorted([*self._others, *found]) if found else self._others


def shortlist_of(rules: list[RequiredRegex | None], read: Callable[[Any, str, str], list[str]]) -> Shortlist | None:
    """Return the shortlist of rules; None if it would not save time.

    ``read`` returns a request's texts for a subject and a name.
    """
    by_subject: dict[tuple[str, str], list[tuple[int, str]]] = {}
    for position, rule in enumerate(rules):
        if rule is not None:
            by_subject.setdefault((rule.subject, rule.name), []).append((position, rule.pattern))
    groups: list[_Group] = []
    others = set(range(len(rules)))
    for (subject, name), members in by_subject.items():
        for start in range(0, len(members) - PATTERNS_MIN + 1, PATTERNS_MAX):
            some = members[start : start + PATTERNS_MAX]
            compiled_set = compile_set((*[pattern for _, pattern in some], _ANY_TEXT))
            if compiled_set is not None:
                positions = [number for number, _ in some]
                groups.append(_Group(subject, name, positions, compiled_set))
                others.difference_update(positions)
    return Shortlist(groups, sorted(others), read) if groups else None
