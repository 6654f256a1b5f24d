"""Finds the rules that mean something else in Consul, with the edit that gives Consul's behavior. Pure."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from raftstate.entries.checks import body_fields, read_entry
from raftstate.entries.kinds.service_router import RouterEntry, RouteSchema
from raftstate.entries.schema import Problems
from raftstate.model.proxy.plan import QueryCondition
from raftstate.model.rows.intention import DENY, HeaderMatch, HTTPMatch, Permission

_EVERY_REQUEST = (HTTPMatch(), HTTPMatch(path_prefix="/"), HTTPMatch(path_regex=".*"), HTTPMatch(path_regex="/.*"))
_ESCAPE = re.compile("%[0-9A-Fa-f]{2}")


def other_meanings(kind: str, name: str, fields: Mapping[str, Any], *, default_allow: bool) -> list[str]:
    """Return the warnings about a valid entry, or about an ``intention``."""
    problems: list[tuple[str, str]] = []
    if kind == "service-router":
        problems += _in_router(read_entry(kind, name, body_fields(fields)))
    for prefix, permissions in permission_lists(kind, fields):
        problems += ((prefix + at, text) for at, text in _in_permissions(permissions, default_allow=default_allow))
    return [f"{kind} {name!r}: {at}: {text}" for at, text in problems]


def overridden_by_splits(router: Mapping[str, Any], splitters: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return the request headers that both a router's routes and some split change."""
    destinations = (route.get("Destination") or {} for route in router.get("Routes") or ())
    splits = (split for splitter in splitters for split in splitter.get("Splits") or ())
    return sorted(_changed_headers(destinations) & _changed_headers(splits))


def _changed_headers(rules: Iterable[Mapping[str, Any]]) -> set[str]:
    changes = (rule.get("RequestHeaders") or {} for rule in rules)
    return {name.lower() for change in changes for names in change.values() for name in names or ()}


def permission_lists(kind: str, fields: Mapping[str, Any]) -> Iterator[tuple[str, list[Permission]]]:
    """Yield the permissions of an ``intention``, or of each source of an entry, after the start of their path."""
    sources = {f"Sources[{number}].": source for number, source in enumerate(fields.get("Sources") or ())}
    for prefix, source in ({"": fields} if kind == "intention" else sources).items():
        if source.get("Permissions"):
            yield prefix, msgspec.convert(source["Permissions"], list[Permission])


def is_written_encoded(condition: QueryCondition) -> bool:
    """Whether a condition seems to expect a query parameter as it is sent, and not decoded."""
    has_plus = "+" in condition.exact or "\\+" in condition.regex
    return has_plus or bool(_ESCAPE.search(f"{condition.name} {condition.exact} {condition.regex}"))


def has_uneven_rewrite(route: RouteSchema) -> bool:
    """Whether only one of a route's prefix and its replacement ends with a slash."""
    prefix = route.http.path_prefix
    rewrite = route.destination.prefix_rewrite if route.destination is not None else ""
    return bool(prefix and rewrite) and prefix.endswith("/") != rewrite.endswith("/")


def _in_permissions(permissions: Sequence[Permission], *, default_allow: bool) -> Problems:
    for number, permission in enumerate(permissions):
        if permission.action == DENY:
            yield from _inverted(f"Permissions[{number}].HTTP", permission.http.header)
    if default_allow and not any(item.http in _EVERY_REQUEST for item in permissions):
        edit = 'end the list with { Action = "allow", HTTP = { PathPrefix = "/" } }'
        text = f"all other requests are denied; to allow them as Consul's default policy allow does, {edit}"
        yield "Permissions", f"{text}; if the denial is intended, end it with such a deny"


def _inverted(at: str, headers: Sequence[HeaderMatch]) -> Problems:
    required = {item.name.lower() for item in headers if not item.invert} | {"host", ":authority", ":method", ":path"}
    for number, header in enumerate(headers):
        if header.invert and not header.present and header.name.lower() not in required:
            edit = f'add {{ Name = "{header.name[:80]}", Present = true }}'
            text = f"Invert also matches requests without this header; to exclude them as Consul does, {edit}"
            yield f"{at}.Header[{number}]", text


def _in_router(router: RouterEntry) -> Problems:
    for number, route in enumerate(router.routes):
        at = f"Routes[{number}].Match.HTTP"
        yield from _inverted(at, route.http.header)
        if route.http.case_insensitive and route.http.path_regex:
            yield f"{at}.CaseInsensitive", "also applies to PathRegex; to match as Consul does, remove it"
        if has_uneven_rewrite(route):
            text = "is joined to the rest of the path with one slash, whereas Consul concatenates them"
            edit = "for the same result in both, end both prefixes with a slash, or neither"
            yield f"Routes[{number}].Destination.PrefixRewrite", f"{text}; {edit}"
        if any(map(is_written_encoded, route.http.query_param)):
            text = "is compared after decoding; to match the same requests as Consul, decode its escapes and + signs"
            yield f"{at}.QueryParam", text
