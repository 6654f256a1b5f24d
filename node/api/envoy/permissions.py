"""Compiles L7 permissions to Envoy RBAC permissions. Pure.

The semantics are those of :mod:`proxy.authz.permission`. Where Envoy cannot be as precise, it is stricter:

- Envoy matches the percent-encoded path, Lictor the decoded one. Where permissions apply, an ambiguous path is
  therefore never allowed, and after a ``deny`` with a path no percent-encoding is allowed at all.
- A path with segment parameters can be read with or without them, and a ``deny`` covers both. A regex cannot be
  adapted that way, so it rejects every path with a ``;`` unless it contains one itself.
- Envoy tests whether *any* value of a header matches, which suits a ``deny``. An ``allow`` requires every value to
  match, so it tests the comma-joined values, which an earlier filter stores in the request's metadata
  (:func:`joined_headers`).
- A request and its method-override headers must be allowed by the same permission. Where permissions match on
  methods, an override header that is spelled with underscores or dots is never allowed.
- Envoy joins the values of some headers itself. A value with a comma therefore counts as several, except for an
  ``allow`` with a regex, which may match the comma: then the header must occur only once.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import product, takewhile
from typing import NamedTuple
from urllib.parse import quote

from msgspec.structs import replace

from node.api.envoy.jwt import has_valid_jwt
from node.api.envoy.types import ANY, JOINED_HEADERS_TYPE, EnvoyConfig, all_of, any_of, in_metadata, negated
from proxy.authz.permission import compile_permission
from proxy.matching.method_override import OVERRIDE_HEADERS
from raftstate.model.rows.intention import DENY, HeaderMatch, HTTPMatch, Permission
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.values.header_names import folded_name

JOINED = "lictor.headers"
"""The metadata namespace that holds the comma-joined header values."""
_HEX = "[0-9a-fA-F]"
_CONTINUATION = "%[89abAB][0-9a-fA-F]"
PLAIN_PATH = (
    r"(?:[!-$&-\[\]-~]|%(?:2[0-9a-cA-C]|3[a-fA-F]|40|5[bBdDeE]|60|7[b-dB-D]"
    rf"|(?:[cCdD]|[eE]{_HEX}%[89abAB]|[fF]{_HEX}{_CONTINUATION}%[89abAB]){_HEX}{_CONTINUATION}))*"
)
"""Paths without a backslash, in which only reserved characters and multibyte UTF-8 are percent-encoded.

With the next two patterns, it selects the paths that :func:`proxy.authz.request.normalize_path` neither rejects nor
decodes.
"""
NOT_UTF8 = r".*%(?:[cC][01]|[eE]0%[89]|[eE][dD]%[abAB]|[fF](?:0%8|4%[9abAB]|[5-9a-fA-F])).*"
"""Percent-encoded sequences that are invalid UTF-8 (RFC 3629, section 4), such as an overlong slash."""
DOUBLE_DECODING = r".*(?:%25(?:2[eEfF]|5[cC])|/\.\.?(?:;|%3[bB])).*"
"""Double encoding, and dot segments with a parameter."""
_PATH_SAFE = "/!$&'()*+,;=:@~"
_COMMA_COUNTS = (1, 2, 4)
FLAT_STEPS_MAX = 8


class _Step(NamedTuple):
    """One rule of a first-match list: it allows or denies the requests that meet all its conditions."""

    allows: bool
    conditions: list[EnvoyConfig]


def for_plain_paths(rules: list[EnvoyConfig]) -> EnvoyConfig:
    """Return the permission for requests that have an unambiguous path and match one of the rules.

    Envoy compiles every occurrence of a regex separately, so the condition on the path is not repeated in each rule.
    """
    ambiguous = [negated(_path_regex(item)) for item in (NOT_UTF8, DOUBLE_DECODING)]
    return all_of([any_of(rules), _path_regex(PLAIN_PATH), *ambiguous])


def first_match_rules(
    permissions: tuple[Permission, ...], intention_jwt: JwtRequirement | None = None
) -> list[EnvoyConfig]:
    """Compile an ordered, first-match list of permissions to RBAC permissions, any of which may match.

    ``intention_jwt`` is the JWT requirement for all requests. The result is safe only within :func:`for_plain_paths`.
    """
    # An invalid permission denies everything that reaches it, so later ones cannot allow.
    valid = tuple(takewhile(lambda item: not compile_permission(item, intention_jwt).problem, permissions))
    rules = _first_match(_steps(valid, intention_jwt))
    methods = {method for item in valid for method in _methods(item)}
    if not rules or not methods:
        return rules
    return [all_of([any_of(rules), _unambiguous_method(methods), *_head_as_get(valid)])]


def _methods(permission: Permission) -> set[str]:
    return {method.upper() for method in permission.http.methods}


def _unambiguous_method(methods: set[str]) -> EnvoyConfig:
    """Return the condition that rejects method spellings which apps accept but the rules would not match.

    CGI-like apps read ``_`` and ``.`` in a header name as ``-``, and some frameworks ignore the case of the method.
    """
    spellings = [name for header in OVERRIDE_HEADERS for name in other_spellings(header.decode())]
    other_case = all_of(
        [_any_value_matches(":method", _one_of(methods | {"HEAD"})), _any_value_matches(":method", ".*[a-z].*")]
    )
    return negated(any_of([other_case, *({"header": {"name": name, "present_match": True}} for name in spellings)]))


def other_spellings(name: str) -> list[str]:
    """Return the spellings of a header name in which at least one hyphen is an underscore or a dot."""
    spellings = map("".join, product(*("-_." if character == "-" else character for character in name)))
    return [spelling for spelling in spellings if spelling != name]


def _head_as_get(permissions: tuple[Permission, ...]) -> list[EnvoyConfig]:
    """Return the condition, if needed, that makes HEAD requests meet the JWT requirements of GET.

    Most apps run their GET handler for HEAD. A request is exempt if the permission that allows it names HEAD.
    """
    allows = [item for item in permissions if item.action != DENY]
    if all(map(_methods, allows)) or not any(allow.jwt is not None and "GET" in _methods(allow) for allow in allows):
        return []
    names_head: list[_Step] = []
    as_get: list[_Step] = []
    for permission in permissions:
        methods = _methods(permission)
        http = replace(permission.http, methods=())
        strict_match = _conditions(http, deny=False)
        loose_match = _conditions(http, deny=True)
        if not methods:
            names_head.append(_Step(False, loose_match))
        elif "HEAD" in methods:
            names_head.append(_Step(True, strict_match))
        if methods and "GET" not in methods:
            continue
        if permission.jwt is None or permission.action == DENY:
            as_get.append(_Step(True, strict_match))
        else:
            as_get += [_Step(True, [*strict_match, has_valid_jwt(permission.jwt)]), _Step(False, loose_match)]
    is_head = all_of(_conditions(HTTPMatch(methods=("HEAD",)), deny=True))
    return [any_of([negated(is_head), *_first_match(names_head), *_first_match(as_get)])]


def _steps(permissions: tuple[Permission, ...], intention_jwt: JwtRequirement | None) -> list[_Step]:
    """Return the steps of valid permissions, in order."""
    steps: list[_Step] = []
    escapes_rejected = False
    for permission in permissions:
        jwt_rules = [has_valid_jwt(item) for item in (intention_jwt, permission.jwt) if item is not None]
        if permission.action != DENY:
            parts = _conditions(permission.http, deny=False)
            if escapes_rejected:
                parts.append(negated({"url_path": {"path": {"contains": "%"}}}))
            steps.append(_Step(True, [*parts, *jwt_rules]))
        if permission.action == DENY or jwt_rules:  # without its JWT, a request does not fall through
            conditions = _conditions(permission.http, deny=True)
            steps.append(_Step(False, conditions))
            http = permission.http
            prefix = http.path_prefix.strip("/")  # encoding cannot bypass a prefix that covers every path
            escapes_rejected = escapes_rejected or bool(http.path_exact or prefix or http.path_regex)
            if not conditions:
                break
    return steps


def _first_match(steps: list[_Step]) -> list[EnvoyConfig]:
    """Convert a first-match list to rules. A request matches some rule exactly if its first matching step allows it.

    RBAC is unordered, so an allowing step must exclude all earlier denying ones. A long list is split in half, and
    the second half excludes the first only once. The size is then O(n log n), and the nesting stays shallow.
    """
    if len(steps) <= FLAT_STEPS_MAX:
        return [all_of([*step.conditions, *_excluded(steps[:at])]) for at, step in enumerate(steps) if step.allows]
    first = steps[: len(steps) // 2]
    second = steps[len(steps) // 2 :]
    later = _first_match(second)
    excluded = _excluded(first)
    return _first_match(first) + ([all_of([any_of(later), *excluded])] if later and excluded else later)


def _excluded(steps: list[_Step]) -> list[EnvoyConfig]:
    """Return the condition, if any, that no denying step matches. Shared alternatives are deduplicated."""
    denials = [all_of(step.conditions) for step in steps if not step.allows]
    alternatives = {
        id(rule): rule for denial in denials for rule in denial.get("or_rules", {"rules": [denial]})["rules"]
    }
    return [negated(any_of(list(alternatives.values())))] if denials else []


def headers_used(permissions: Iterable[Permission]) -> set[str]:
    """Return the names of the headers on which a condition depends, in lower case."""
    return {_header_name(match) for permission in permissions for match in permission.http.header}


def joined_headers(names: Iterable[str]) -> EnvoyConfig:
    """Return the filter that stores comma-joined header values in metadata for :func:`first_match_rules`.

    Envoy omits values that are empty or longer than 8 KiB, so no ``allow`` on a value matches those.
    """
    rules = [
        {"header": name, "on_header_present": {"metadata_namespace": JOINED, "key": name}} for name in sorted(names)
    ]
    return {"@type": JOINED_HEADERS_TYPE, "request_rules": rules}


def _conditions(http: HTTPMatch, *, deny: bool) -> list[EnvoyConfig]:
    rules = []
    if http.methods:
        names = [{"header": _exact(":method", method.upper())} for method in sorted(set(http.methods))]
        overrides = _overrides(http.methods, deny=deny)
        rules += [any_of([*names, *overrides])] if deny else [any_of(names), *overrides]
    if (path := _path(http, deny=deny)) is not None:
        rules.append(path)
    return rules + [_header(match, deny=deny) for match in http.header]


def _overrides(methods: tuple[str, ...], *, deny: bool) -> list[EnvoyConfig]:
    """Return a condition for each method-override header: it names a denied method, or only allowed ones."""
    listed = {method.upper() for method in methods}
    names = [name.decode() for name in OVERRIDE_HEADERS]
    if deny:
        return [_any_value_matches(name, _list_containing(listed)) for name in names]
    allowed_regex = _one_of(listed)
    others = {"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "CONNECT"} - listed
    return [
        any_of(
            [
                negated({"header": {"name": name, "present_match": True}}),
                all_of(
                    [
                        _any_value_matches(name, allowed_regex),
                        negated(_any_value_matches(name, _list_containing(others))),
                    ]
                ),
            ]
        )
        for name in names
    ]


def _list_containing(methods: set[str]) -> str:
    return rf"(?:.*,)?\s*{_one_of(methods)}\s*(?:,.*)?"


def _one_of(methods: set[str]) -> str:
    return "(?i:" + "|".join(map(re.escape, sorted(methods))) + ")"


def _path(http: HTTPMatch, *, deny: bool) -> EnvoyConfig | None:
    """Return the path condition. A ``deny`` matches a path both with and without its segment parameters.

    An ``allow`` needs no such variant: its exact path has no parameters, and its prefix applies to both forms.
    """
    if http.path_exact:
        exact = quote(http.path_exact, safe=_PATH_SAFE)
        rule: EnvoyConfig = {"url_path": {"path": {"exact": exact}}}
        return _or_without_parameters(rule, exact, "") if deny and ";" not in exact else rule
    if http.path_prefix:
        prefix = quote(http.path_prefix, safe=_PATH_SAFE)
        rule = {"url_path": {"path": {"prefix": prefix}}}
        return _or_without_parameters(rule, prefix, ".*") if deny and ";" not in prefix else rule
    if not http.path_regex:
        return None
    rule = _path_regex(http.path_regex)
    if ";" in http.path_regex:
        return rule
    # A regex cannot be adapted to ignore parameters, so a path that has any matches a deny and never an allow.
    return any_of([rule, _HAS_PARAMETERS]) if deny else all_of([rule, negated(_HAS_PARAMETERS)])


_HAS_PARAMETERS = any_of([{"url_path": {"path": {"contains": item}}} for item in (";", "%3b", "%3B")])
_PARAMETER = "(?:;[^/]*)?"
_EMPTY_SEGMENTS = "(?:/;[^/]*)*"
"""Path segments that are empty without their parameters."""


def _or_without_parameters(rule: EnvoyConfig, path: str, rest: str) -> EnvoyConfig:
    """Extend a rule to also match the path without its parameters. After a ``deny``, encoded paths are rejected."""
    first, *segments = path.split("/")
    bare = re.escape(first) + "".join(
        f"{_EMPTY_SEGMENTS}/{re.escape(segment)}{_PARAMETER}" for segment in segments if segment
    )
    if path.endswith("/"):
        bare += f"{_EMPTY_SEGMENTS}/{_PARAMETER}"
    return any_of([rule, all_of([{"url_path": {"path": {"contains": ";"}}}, _path_regex(bare + rest)])])


def _header(match: HeaderMatch, *, deny: bool) -> EnvoyConfig:
    name = _header_name(match)
    if name.startswith(":"):  # a pseudo-header: Envoy always sees it, and a Lictor sidecar never does
        absent = match.invert and (match.present or deny)
        return ANY if absent else negated(ANY)
    present: EnvoyConfig = {"header": {"name": name, "present_match": True}}
    if match.present:
        return negated(present) if match.invert else present
    if deny is not match.invert:
        any_matches = _any_element_matches(match)
        return all_of([present, negated(any_matches)]) if match.invert else any_matches
    all_match = _all_elements_match(match)
    return negated(all_match) if match.invert else all_match


def _header_name(match: HeaderMatch) -> str:
    """Return a header's name as Envoy must match it. Other spellings are rejected (``_``) or removed (``.``).

    Dots are kept, because Envoy compares names literally.
    """
    return ".".join(map(folded_name, match.name.split(".")))


def _any_element_matches(match: HeaderMatch) -> EnvoyConfig:
    """Return the condition that a value matches, or a part of one between commas."""
    return _any_value_matches(_header_name(match), rf"(?:.*,)?\s*(?:{_element_regex(match)})\s*(?:,.*)?")


def _all_elements_match(match: HeaderMatch) -> EnvoyConfig:
    """Return the condition that the header is present and all of its values match."""
    element_regex = _element_regex(match)
    name = _header_name(match)
    if match.regex or "," in _expected_value(match):
        return all_of([_any_value_matches(name, element_regex), _occurs_once(name)])
    all_match = _joined_value_matches(
        name, {"safe_regex": {"regex": rf"(?:{element_regex})(?:\s*,\s*(?:{element_regex}))*"}}
    )
    return all_of([all_match, negated(_any_value_matches(name, ".*,.*"))]) if match.exact else all_match


def _occurs_once(name: str) -> EnvoyConfig:
    """Return the condition that a header has a single value, with up to 8 commas.

    That is true if the joined values have no comma. It is also true if they have at most 2n commas and each value has
    at least n, because two values would have 2n plus the separator.
    """
    rules = [_joined_value_matches(name, {"safe_regex": {"regex": "[^,]*"}})]
    for n in _COMMA_COUNTS:
        total_commas = _joined_value_matches(name, {"safe_regex": {"regex": f"[^,]*(?:,[^,]*){{{n},{2 * n}}}"}})
        rules.append(all_of([total_commas, negated(_any_value_matches(name, f"[^,]*(?:,[^,]*){{0,{n - 1}}}"))]))
    return any_of(rules)


def _any_value_matches(name: str, regex: str) -> EnvoyConfig:
    """Return the condition that some value of a header matches an expression."""
    return {"header": {"name": name, "string_match": {"safe_regex": {"regex": regex}}}}


def _joined_value_matches(name: str, match: EnvoyConfig) -> EnvoyConfig:
    return in_metadata(JOINED, [name], {"string_match": match})


def _element_regex(match: HeaderMatch) -> str:
    """Return the regex for one value. It matches no comma unless the condition contains one."""
    expected = _expected_value(match)
    text = f"(?i:{re.escape(expected)})" if match.ignore_case else re.escape(expected)
    rest = ".*" if "," in expected else "[^,]*"
    if match.exact:
        return text
    if match.prefix:
        return text + rest
    if match.suffix:
        return rest + text
    if match.contains:
        return rest + text + rest
    return match.regex


def _expected_value(match: HeaderMatch) -> str:
    return match.exact or match.prefix or match.suffix or match.contains


def _exact(name: str, value: str) -> EnvoyConfig:
    return {"name": name, "string_match": {"exact": value}}


def _path_regex(regex: str) -> EnvoyConfig:
    return {"url_path": {"path": {"safe_regex": {"regex": regex}}}}
