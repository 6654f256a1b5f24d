"""Finds the settings of an entry that Envoy cannot follow. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from raftstate.entries.checks import body_fields, read_entry
from raftstate.entries.consul_meanings import permission_lists
from raftstate.entries.envoy_differences import Difference
from raftstate.entries.kinds.mesh import normalization_of
from raftstate.model.proxy.normalization import KEEP_UNCHANGED
from raftstate.model.proxy.plan import Match
from raftstate.model.rows.intention import HTTPMatch
from raftstate.model.values.byte_regex import needs_unicode
from raftstate.model.values.durations import parse_duration_s

_OWN_HEADERS = (
    ":scheme", "connection", "expect", "keep-alive", "proxy-connection", "te", "transfer-encoding", "via",
    "x-forwarded-client-cert", "x-forwarded-proto",
)  # fmt: skip


def differences_in(kind: str, name: str, entry: Mapping[str, Any]) -> Iterator[tuple[str, Difference]]:
    """Yield the paths of such settings in a valid entry or an ``intention``, each with its row of the table."""
    if kind in ("request-limits", "request-tests") or entry.get("RateLimits"):
        yield "RateLimits" if kind == "service-defaults" else "Kind", Difference.UNSUPPORTED_ENTRIES
    if kind == "mesh" and (settings := normalization_of(entry)) and settings.escaped_slashes == KEEP_UNCHANGED:
        yield "PathWithEscapedSlashesAction", Difference.ESCAPED_SLASHES
    if kind == "service-splitter" and entry.get("Sticky"):
        yield "Sticky", Difference.STICKY_SPLITS
    if kind == "service-resolver" and parse_duration_s(read_entry(kind, name, body_fields(entry)).request_timeout):
        yield "RequestTimeout", Difference.CALLER_TIMEOUT
    if kind == "service-router":
        for number, route in enumerate(read_entry(kind, name, body_fields(entry)).routes):
            yield from ((f"Routes[{number}]", row) for row in _in_match(route.http))
            if route.destination is not None and parse_duration_s(route.destination.request_timeout):
                yield f"Routes[{number}].Destination.RequestTimeout", Difference.CALLER_TIMEOUT
    lists = list(permission_lists(kind, entry))
    has_jwt = any(source.get("JWT") for source in (entry, *(entry.get("Sources") or ())))
    has_jwt = has_jwt or any(item.jwt for _, permissions in lists for item in permissions)
    for prefix, permissions in lists:
        for number, permission in enumerate(permissions):
            rows = list(_in_match(permission.http))
            names = [header.name.lower() for header in permission.http.header]
            if any("_" in item for item in names):
                rows.append(Difference.UNDERSCORES)
            if has_jwt and names:
                rows.append(Difference.JWT_HEADERS)
            yield from ((f"{prefix}Permissions[{number}]", row) for row in rows)


def _in_match(match: Match | HTTPMatch) -> Iterator[Difference]:
    regexes = [match.path_regex, *(header.regex for header in match.header)]
    if isinstance(match, Match):
        regexes += (parameter.regex for parameter in match.query_param)
    if any(map(needs_unicode, regexes)):
        yield Difference.UNICODE
    if any(header.name.lower() in _OWN_HEADERS for header in match.header):
        yield Difference.OWN_HEADERS
