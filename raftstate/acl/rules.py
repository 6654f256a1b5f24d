"""Parses a policy into rules, each of which grants access by exact name or by prefix.

Source: Consul's "ACL rules" reference. Both HCL and JSON are accepted. Anything unknown is rejected rather than
skipped, because a rule that silently does nothing is a security hole or a lockout.
"""

import json
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

import msgspec

from raftstate.acl.hcl import BadSyntax, parse_hcl

RULES_CHARS_MAX = 64 * 1024
RULES_MAX = 4096
NAME_CHARS_MAX = 2048

DENY, READ, LIST, WRITE = 0, 1, 2, 3
"""Access levels. Each includes the ones before it, except DENY."""
_LEVELS = {"deny": DENY, "read": READ, "list": LIST, "write": WRITE}
_KEYWORDS = {level: access_keyword for access_keyword, level in _LEVELS.items()}

SINGLETON_RESOURCES = ("acl", "keyring", "mesh", "operator", "peering")
"""Singleton resources: ``operator = "read"``."""
OPERATOR_FALLBACK = ("mesh", "peering")
"""Resources that fall back to the ``operator`` rule if they have none."""
NAMED_RESOURCES = ("agent", "event", "key", "node", "query", "service", "session")
"""Resources with names: ``node "web-1" {…}``, and ``node_prefix "web-" {…}``."""
INTENTION = "intention"
"""This resource has no block of its own. It is set in a service rule: ``service "web" { intentions = "read" }``."""
_EMPTY_LEVEL = rf'"?\b(?:{"|".join(SINGLETON_RESOURCES)}|intentions)"?\s*[=:]\s*""'
_LEADING_EMPTY_FIELD = re.compile(rf"{_EMPTY_LEVEL}\s*,", re.IGNORECASE)
_EMPTY_FIELD = re.compile(rf"(?:,\s*)?{_EMPTY_LEVEL}", re.IGNORECASE)
"""Each takes a comma with it, so that JSON stays valid."""


class BadRules(ValueError):
    """The rules are invalid; the message names the rule."""


class Rule(msgspec.Struct, frozen=True):
    """Access to one name or prefix. ``access`` and ``intentions`` are None if the rule omits them."""

    resource: str
    name: str
    prefix: bool
    access: int | None
    intentions: int | None = None


@lru_cache(maxsize=1024)
def parse_rules(text: str, *, new: bool = False) -> tuple[Rule, ...]:
    """Return a policy's rules. Raises BadRules.

    ``new`` marks user input, in which conflicting duplicate fields are rejected. In stored rules the last one wins.
    """
    if len(text) > RULES_CHARS_MAX:
        raise BadRules(
            f"the rules are {len(text)} characters long, but the limit is {RULES_CHARS_MAX}: use several policies"
        )
    rules = tuple(_rules(text, new=new))
    if len(rules) > RULES_MAX:
        raise BadRules(f"there are {len(rules)} rules, but the limit is {RULES_MAX}: use several policies")
    return rules


def problem_of(text: str) -> str:
    """Return why a policy's rules are invalid; empty if they are valid."""
    try:
        parse_rules(text)
    except BadRules as error:
        return str(error)
    return ""


def without_empty_levels(text: str) -> str:
    """Return rules without fields such as ``operator = ""``, which mean nothing in Consul.

    They are not stored, because releases up to 0.10.0 would grant nothing to the policy's tokens. Rules that are
    valid, or invalid for another reason, are returned unchanged.
    """
    if len(text) > RULES_CHARS_MAX:
        return text
    stripped = _EMPTY_FIELD.sub("", _LEADING_EMPTY_FIELD.sub("", text))
    return stripped if stripped != text and problem_of(text) and not problem_of(stripped) else text


def access_keyword(access: int) -> str:
    """Return the policy language's keyword for an access level."""
    return _KEYWORDS[access]


def _rules(text: str, *, new: bool) -> Iterator[Rule]:
    for raw_name, labels, value in _entries(text):
        resource = raw_name.lower()  # names in HCL 1 are case-insensitive
        prefix = resource.endswith("_prefix")
        kind = resource.removesuffix("_prefix")
        if resource in SINGLETON_RESOURCES:
            if labels or not isinstance(value, str):
                raise BadRules(f'{resource}: write {resource} = "read", "write" or "deny"')
            yield Rule(resource, "", False, _access(resource, "", value))
        elif kind in NAMED_RESOURCES:
            if len(labels) != 1 or not isinstance(value, list):
                raise BadRules(f'{resource}: write {resource} "NAME" {{ policy = "read" }}')
            if len(labels[0]) > NAME_CHARS_MAX:
                raise BadRules(f"{resource}: a name is longer than {NAME_CHARS_MAX} characters")
            yield _named_rule(resource, kind, labels[0], prefix, value, new=new)
        else:
            known = ", ".join((*SINGLETON_RESOURCES, *(f"{name}, {name}_prefix" for name in NAMED_RESOURCES)))
            raise BadRules(f"{raw_name[:60]!r} is not a resource type; known: {known}")


def _named_rule(resource: str, kind: str, name: str, prefix: bool, body: list[Any], *, new: bool) -> Rule:
    where = f'{resource} "{name[:80]}"'
    access = intentions = None
    last = {field.lower(): value for field, _, value in body}
    if new and any(last[field.lower()] != value for field, _, value in body):
        raise BadRules(f"{where}: a field is given twice, with different values")
    for raw_name, labels, value in body:
        field = raw_name.lower()
        if field not in ("policy", "intentions") or (field == "intentions" and kind != "service"):
            raise BadRules(f"{where}: unknown field {raw_name[:60]!r}")
        if labels or not isinstance(value, str):
            raise BadRules(f'{where}: {field} must be a string such as "read"')
        if field == "policy":
            access = _access(kind, where, value)
        else:
            intentions = _access(INTENTION, where, value)
    if access is None and intentions is None:
        raise BadRules(f"{where}: policy is missing")
    return Rule(kind, name, prefix, access, intentions)


def _access(kind: str, where: str, value: str) -> int:
    access = _LEVELS.get(value.lower())
    if access is None or (access == LIST and kind != "key"):
        words = '"read", "list", "write" or "deny"' if kind == "key" else '"read", "write" or "deny"'
        raise BadRules(f"{where or kind}: {value[:60]!r} is not a valid access level: use {words}")
    return access


def _entries(text: str) -> Iterator[tuple[str, tuple[str, ...], Any]]:
    """Yield (resource, labels, value) of either syntax; the value of a block is a list of such triples."""
    if text.lstrip().startswith("{"):
        yield from _json_entries(text)
        return
    try:
        entries = parse_hcl(text)
    except BadSyntax as error:
        raise BadRules(str(error)) from None
    for resource, labels, value in entries:
        if not labels and isinstance(value, list):
            # key = { "foo" = { policy = "read" } }, or key { "foo" {…} }: HCL 1 treats both as labels.
            for name, more, body in value:
                yield resource, (name, *more), body
        else:
            yield resource, labels, value


def _json_entries(text: str) -> Iterator[tuple[str, tuple[str, ...], Any]]:
    try:
        document = json.loads(text, object_pairs_hook=_Pairs)
    except (ValueError, RecursionError) as error:
        raise BadRules(f"not valid JSON: {error}") from None
    if not isinstance(document, _Pairs):
        raise BadRules("JSON rules must be an object")
    for resource, value in document:
        if not isinstance(value, list):
            yield resource, (), value
            continue
        # {"key": {"foo": {…}}}, or, as some tools write HCL's blocks, {"key": [{"foo": {…}}, …]}
        for group in [value] if isinstance(value, _Pairs) else value:
            if not isinstance(group, _Pairs):
                raise BadRules(f"{resource[:60]}: must be an object of names")
            for name, body in group:
                for item in body if isinstance(body, list) and not isinstance(body, _Pairs) else [body]:
                    if not isinstance(item, _Pairs):
                        raise BadRules(
                            f'{resource[:60]} "{name[:80]}": must be an object such as {{"policy": "read"}}'
                        )
                    yield resource, (name,), [(field, (), access) for field, access in item]


class _Pairs(list[tuple[str, Any]]):
    """A JSON object as a list of pairs, so that a repeated name gives two rules, as in HCL."""
