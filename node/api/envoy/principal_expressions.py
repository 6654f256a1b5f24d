"""Translates RBAC principals to CEL expressions, for the format strings of a filter that sets filter state. Pure."""

import re
from collections.abc import Iterable, Iterator
from itertools import batched

from node.api.envoy.types import EnvoyConfig, filter_state

_URI = "connection.uri_san_peer_certificate"
CHARS_MAX = 10_000
"""Longer alternatives are evaluated in parts. Envoy limits a whole expression to 100,000 characters."""
_LIST_ITEMS_MAX = 20
_REGEX_CHARS_MAX = 16
"""Envoy limits a regular expression in CEL to 100 instructions."""


class Expressions:
    """Builds the expressions of one filter."""

    def __init__(self, *, knows_service: bool) -> None:
        """``knows_service``: whether every principal for all spellings of a service is known to match the caller."""
        self._knows_service = knows_service
        self.parts: list[EnvoyConfig] = []
        """The values that the filter must set before it evaluates the expressions."""

    def any_of(self, principals: Iterable[EnvoyConfig]) -> str:
        """Return the expression for the callers that match one of the principals.

        Envoy parses CEL slowly, so equal tests are made once, and values are collected in lists.
        """
        values: dict[str, list[str]] = {}
        narrowed: dict[str, list[EnvoyConfig]] = {}
        terms = []
        for principal in principals:
            match principal:
                case {"and_ids": {"ids": [first, second]}}:
                    narrowed.setdefault(self.any_of([first]), []).append(second)
                case {"authenticated": {"principal_name": {"exact": uri, **rest}}} if not rest:
                    values.setdefault(_URI, []).append(_string(uri))
                case {"filter_state": {"key": key, "string_match": {"exact": text}}}:
                    values.setdefault(_state(key), []).append("b" + _string(text))
                case _:
                    terms.append(self._other(principal))
        terms += (f"{self.any_of(seconds)} && {first}" for first, seconds in narrowed.items())
        for name, literals in values.items():
            terms += (f"{name} in [{','.join(items)}]" for items in batched(literals, _LIST_ITEMS_MAX, strict=False))
        return self._either(terms)

    def _other(self, principal: EnvoyConfig) -> str:
        match principal:
            case {"any": True}:
                return "true"
            case {"authenticated": {"principal_name": {"exact": uri, "ignore_case": True}}}:
                return "true" if self._knows_service else _any_spelling(uri)
            case {"filter_state": {"key": key, "string_match": {"prefix": text}}}:  # bytes have no startsWith
                return f"{_state(key)} >= b{_string(text)} && {_state(key)} < b{_string(text + '\x7f')}"
            case {"or_ids": {"ids": others}}:
                return self.any_of(others)
            case {"not_id": other}:
                return f"!{self.any_of([other])}"
        raise ValueError(f"no expression for the principal {principal}")

    def _either(self, terms: list[str]) -> str:
        """Join alternatives. If they are too long, store their result, so that the expression only reads that."""
        if len(whole := " || ".join(terms)) <= CHARS_MAX:
            return f"({whole or 'false'})"
        key = f"lictor.matches.{len(self.parts)}"
        text = "".join(formatted(" || ".join(group), "y") for group in _groups(terms))
        self.parts.append(filter_state(key, text) | {"factory_key": "envoy.string"})
        # A part that fails prints `-`. The division makes the whole expression fail too.
        return f"({_state(key)} != b'' && ({_state(key)} >= b'y' || 1 / 0 == 0))"


def formatted(expression: str, text: str) -> str:
    """Return a format string that prints ``text`` if the expression is true, and ``-`` if it fails."""
    return f"%CEL(({expression}) ? {_string(text)} : '')%"


def _groups(terms: list[str]) -> Iterator[list[str]]:
    group: list[str] = []
    size = 0
    for term in terms:
        group.append(term)
        size += len(term)
        if size > CHARS_MAX:
            yield group
            group = []
            size = 0
    if group:
        yield group


def _any_spelling(uri: str) -> str:
    _, slash, service = uri.rpartition("/")
    parts = [re.escape("".join(part)) for part in batched(slash + service, _REGEX_CHARS_MAX, strict=False)]
    parts[-1] += "$"
    matches = (f"{_URI}.matches({_string('(?i)' + part)})" for part in parts)
    return " && ".join([f"size({_URI}) == {len(uri)}", *matches])


def _state(key: str) -> str:
    return f"filter_state['{key}']"


def _string(text: str) -> str:
    """Return a literal without the characters that end it, or that Envoy's format strings interpret."""
    return "'" + re.sub(r"['\\%()\x00-\x1f\x7f]", lambda found: f"\\x{ord(found[0]):02x}", text) + "'"
