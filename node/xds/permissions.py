"""L7 permissions as Envoy's RBAC permissions. Pure.

The meaning is that of :mod:`proxy.authz.permission`. Where Envoy cannot decide as finely, it decides more strictly:

- Envoy matches a path with its escapes, Lictor one that is decoded. So where permissions apply, a path that can be
  read in several ways is never allowed, and behind a ``deny`` with a path no escape is allowed at all.
- A path with parameters of segments has two readings, and a ``deny`` covers either. Of a rule with an expression that
  is not known: it refuses every path with a ``;``, unless it has one itself.
- Envoy asks whether *any* value of a header matches, as a ``deny`` does. An ``allow`` wants each of them to match, so
  it looks at the values joined by commas, which a filter in front of it puts into the request's metadata
  (:func:`joined_headers`).
- Of some headers Envoy joins the values itself when it reads them. So a value with a comma in it counts as several,
  but for an ``allow`` with an expression, which may mean the comma: there the header must come once.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import quote

from node.xds.tokens import has_token
from node.xds.types import ANY, JOINED_HEADERS_TYPE, Rule, all_of, any_of, in_metadata, negated
from proxy.authz.permission import compile_permission
from raftstate.model.intention import DENY, HeaderMatch, HTTPMatch, Permission
from raftstate.model.jwt import JwtRequirement

JOINED = "lictor.headers"
"""The namespace of metadata that has the values of headers joined by commas."""
_HEX, _NEXT = "[0-9a-fA-F]", "%[89abAB][0-9a-fA-F]"
PLAIN_PATH = (
    r"(?:[!-$&-\[\]-~]|%(?:2[0-9a-cA-C]|3[a-fA-F]|40|5[bBdDeE]|60|7[b-dB-D]"
    rf"|(?:[cCdD]|[eE]{_HEX}%[89abAB]|[fF]{_HEX}{_NEXT}%[89abAB]){_HEX}{_NEXT}))*"
)
"""Paths without a backslash, and with no escapes but of reserved characters and of UTF-8's longer sequences. With the
next two, those that :func:`proxy.authz.request.normal_path` neither refuses nor decodes."""
NOT_UTF8 = r".*%(?:[cC][01]|[eE]0%[89]|[eE][dD]%[abAB]|[fF](?:0%8|4%[9abAB]|[5-9a-fA-F])).*"
"""Escaped sequences that look like UTF-8's and are none (RFC 3629, section 4), such as a slash of two bytes."""
READ_TWICE = r".*(?:%25(?:2[eEfF]|5[cC])|/\.\.?(?:;|%3[bB])).*"
"""What is escaped twice, and dot segments with a parameter."""
_PATH_SAFE = "/!$&'()*+,;=:@~"
_COMMAS = (1, 2, 4)
FLAT_STEPS_MAX = 8


class _Step(NamedTuple):
    """Requests that meet all conditions are allowed, or denied."""

    allows: bool
    conditions: list[Rule]


def permission_rules(permissions: tuple[Permission, ...], of_all: JwtRequirement | None = None) -> list[Rule]:
    """Return the RBAC permissions, one of which must match, for a list of which the first covering rule applies.

    ``of_all``: what is asked of the tokens of all requests.
    """
    steps: list[_Step] = []
    escapes_refused = False
    for permission in permissions:
        if compile_permission(permission, of_all).problem:
            break  # an invalid permission denies whatever reaches it, so nothing behind it can allow
        tokens = [has_token(one) for one in (of_all, permission.jwt) if one is not None]
        if permission.action != DENY:
            parts = [*_conditions(permission.http, deny=False), _path_regex(PLAIN_PATH)]
            parts += [negated(_path_regex(one)) for one in (NOT_UTF8, READ_TWICE)]
            if escapes_refused:
                parts.append(negated({"url_path": {"path": {"contains": "%"}}}))
            steps.append(_Step(True, [*parts, *tokens]))
        if permission.action == DENY or tokens:  # a request without its token is no matter of those behind
            conditions = _conditions(permission.http, deny=True)
            steps.append(_Step(False, conditions))
            http = permission.http
            prefix = http.path_prefix.strip("/")  # an escape is no way past one that covers every path
            escapes_refused = escapes_refused or bool(http.path_exact or prefix or http.path_regex)
            if not conditions:
                break
    return _first_match(steps)


def _first_match(steps: list[_Step]) -> list[Rule]:
    """Return rules of which one matches exactly if the first step that a request meets allows it.

    RBAC has no order, so a step that allows must exclude all earlier ones that deny. A long list is halved, and its
    second half excludes them once: the size is n log n, not n squared, and the nesting stays shallow.
    """
    if len(steps) <= FLAT_STEPS_MAX:
        return [all_of([*one.conditions, *_excluded(steps[:at])]) for at, one in enumerate(steps) if one.allows]
    first, second = steps[: len(steps) // 2], steps[len(steps) // 2 :]
    later, excluded = _first_match(second), _excluded(first)
    return _first_match(first) + ([all_of([any_of(later), *excluded])] if later and excluded else later)


def _excluded(steps: list[_Step]) -> list[Rule]:
    return [negated(all_of(one.conditions)) for one in steps if not one.allows]


def headers_used(permissions: Iterable[Permission]) -> set[str]:
    """Return the names of the headers on which a condition depends, in lower case."""
    return {_name(match) for permission in permissions for match in permission.http.header}


def joined_headers(names: Iterable[str]) -> Rule:
    """Return the filter that puts the values of headers, joined by commas, where :func:`permission_rules` has them
    looked up. Envoy leaves out what is empty or longer than 8 KiB: no ``allow`` by a value covers that."""
    rules = [
        {"header": name, "on_header_present": {"metadata_namespace": JOINED, "key": name}} for name in sorted(names)
    ]
    return {"@type": JOINED_HEADERS_TYPE, "request_rules": rules}


def _conditions(http: HTTPMatch, *, deny: bool) -> list[Rule]:
    rules = []
    if http.methods:
        names = [{"header": _exact(":method", method.upper())} for method in sorted(set(http.methods))]
        rules.append(any_of(names))
    if (path := _path(http, deny=deny)) is not None:
        rules.append(path)
    return rules + [_header(match, deny=deny) for match in http.header]


def _path(http: HTTPMatch, *, deny: bool) -> Rule | None:
    """Return the condition on the path. A ``deny`` covers both readings of a path that has parameters.

    A path that an ``allow`` names exactly has no parameters, and a prefix of one reading is a prefix of the other.
    """
    if http.path_exact:
        exact = quote(http.path_exact, safe=_PATH_SAFE)
        rule: Rule = {"url_path": {"path": {"exact": exact}}}
        return _or_bare(rule, exact, "") if deny and ";" not in exact else rule
    if http.path_prefix:
        prefix = quote(http.path_prefix, safe=_PATH_SAFE)
        rule = {"url_path": {"path": {"prefix": prefix}}}
        return _or_bare(rule, prefix, ".*") if deny and ";" not in prefix else rule
    if not http.path_regex:
        return None
    rule = _path_regex(http.path_regex)
    if ";" in http.path_regex:
        return rule
    # No expression is known for the other reading: a path that has two is covered by a deny, by an allow it is not.
    parameters = [{"url_path": {"path": {"contains": one}}} for one in (";", "%3b", "%3B")]
    return any_of([rule, *parameters]) if deny else all_of([rule, *map(negated, parameters)])


_PARAMETER = "(?:;[^/]*)?"
_EMPTY = "(?:/;[^/]*)*"
"""Path segments that are empty without their parameters."""


def _or_bare(rule: Rule, path: str, rest: str) -> Rule:
    """Return the condition for a rule, or for the path without parameters. Behind a ``deny``, escapes are refused."""
    first, *segments = path.split("/")
    bare = re.escape(first) + "".join(f"{_EMPTY}/{re.escape(one)}{_PARAMETER}" for one in segments if one)
    if path.endswith("/"):
        bare += f"{_EMPTY}/{_PARAMETER}"
    return any_of([rule, all_of([{"url_path": {"path": {"contains": ";"}}}, _path_regex(bare + rest)])])


def _header(match: HeaderMatch, *, deny: bool) -> Rule:
    name = _name(match)
    if name.startswith(":"):  # to Envoy a part of every request, to a Lictor sidecar a header that never comes
        absent = match.invert and (match.present or deny)
        return ANY if absent else negated(ANY)
    present: Rule = {"header": {"name": name, "present_match": True}}
    if match.present:
        return negated(present) if match.invert else present
    if deny is not match.invert:
        some = _some_value(match)
        return all_of([present, negated(some)]) if match.invert else some
    each = _each_value(match)
    return negated(each) if match.invert else each


def _name(match: HeaderMatch) -> str:
    """Return a header's name as requests have it: those with ``_`` are refused."""
    return match.name.lower().replace("_", "-")


def _some_value(match: HeaderMatch) -> Rule:
    """Return the condition that a value matches, or a part of one between commas."""
    return _value(_name(match), rf"(?:.*,)?\s*(?:{_element(match)})\s*(?:,.*)?")


def _each_value(match: HeaderMatch) -> Rule:
    """Return the condition that there are values, and each matches."""
    one, name = _element(match), _name(match)
    if match.regex or "," in _wanted(match):
        return all_of([_value(name, one), _comes_once(name)])
    found = _joined(name, {"safe_regex": {"regex": rf"(?:{one})(?:\s*,\s*(?:{one}))*"}})
    return all_of([found, negated(_value(name, ".*,.*"))]) if match.exact else found


def _comes_once(name: str) -> Rule:
    """Return the condition that a header has one value, of up to 8 commas.

    That is so if the joined values have no comma. It is also so if they have no more than 2n commas, of which each
    value has n or more: two values would have 2n and one between them.
    """
    rules = [_joined(name, {"safe_regex": {"regex": "[^,]*"}})]
    for n in _COMMAS:
        all_in_all = _joined(name, {"safe_regex": {"regex": f"[^,]*(?:,[^,]*){{{n},{2 * n}}}"}})
        rules.append(all_of([all_in_all, negated(_value(name, f"[^,]*(?:,[^,]*){{0,{n - 1}}}"))]))
    return any_of(rules)


def _value(name: str, regex: str) -> Rule:
    """Return the condition that some value of a header matches an expression."""
    return {"header": {"name": name, "string_match": {"safe_regex": {"regex": regex}}}}


def _joined(name: str, match: Rule) -> Rule:
    return in_metadata(JOINED, [name], {"string_match": match})


def _element(match: HeaderMatch) -> str:
    """Return the expression for one value, which has no comma unless the condition has."""
    wanted = _wanted(match)
    text = f"(?i:{re.escape(wanted)})" if match.ignore_case else re.escape(wanted)
    rest = ".*" if "," in wanted else "[^,]*"
    if match.exact:
        return text
    if match.prefix:
        return text + rest
    if match.suffix:
        return rest + text
    if match.contains:
        return rest + text + rest
    return match.regex


def _wanted(match: HeaderMatch) -> str:
    return match.exact or match.prefix or match.suffix or match.contains


def _exact(name: str, value: str) -> Rule:
    return {"name": name, "string_match": {"exact": value}}


def _path_regex(regex: str) -> Rule:
    return {"url_path": {"path": {"safe_regex": {"regex": regex}}}}
