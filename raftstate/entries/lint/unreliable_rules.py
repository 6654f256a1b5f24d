"""Finds the rules that a request may get past, depending on the proxy. Pure.

Their author is warned whichever proxy runs, because a sidecar can be replaced without another write.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from raftstate.entries.checks import body_fields, read_entry
from raftstate.entries.consul_meanings import permission_lists
from raftstate.entries.envoy_differences import Difference
from raftstate.entries.kinds.service_router import RouteSchema
from raftstate.model.rows.intention import HeaderMatch
from raftstate.model.values.header_names import folded_name
from raftstate.model.values.regex_prefix import split_literal_start
from raftstate.model.values.wording import join_names

_CLIENT_CERT = "x-forwarded-client-cert"
_OWN_HEADERS = (
    ":scheme", "connection", "expect", "http2-settings", "keep-alive", "proxy-connection", "te", "transfer-encoding",
    "via", _CLIENT_CERT, "x-forwarded-proto",
)  # fmt: skip
_OWN_PREFIXES = ("x-envoy-", "x-lictor-")

ClaimSources = Mapping[str, Sequence[str]]
"""By a claim header's folded name: the JWT providers that set it."""


class UnreliableRule(NamedTuple):
    """A route or a permission, with its row in the table of differences."""

    at: str
    row: Difference
    text: str


def unreliable_rules(
    kind: str, name: str, entry: Mapping[str, Any], claim_sources: ClaimSources
) -> Iterator[UnreliableRule]:
    """Yield such rules of a valid entry or an ``intention``."""
    if kind == "service-router":
        yield from _in_routes(read_entry(kind, name, body_fields(entry)).routes)
    for prefix, permissions in permission_lists(kind, entry):
        for number, permission in enumerate(permissions):
            at = f"{prefix}Permissions[{number}]"
            headers = [item for item in permission.http.header if folded_name(item.name) != _CLIENT_CERT]
            yield from _on_own_headers(at, headers)
            yield from _on_shared_claims(at, headers, claim_sources)


def _in_routes(routes: Sequence[RouteSchema]) -> Iterator[UnreliableRule]:
    by_regex: dict[int, str] = {}
    """The literal start of each earlier route with a regular expression."""
    for number, route in enumerate(routes):
        at = f"Routes[{number}]"
        yield from _on_own_headers(at, route.http.header)
        prefix = route.http.path_prefix.lower()
        if prefix and route.destination is not None and route.destination.prefix_rewrite:
            skipped = [
                f"Routes[{earlier}]"
                for earlier, start in by_regex.items()
                if start.startswith(prefix) or prefix.startswith(start)
                if routes[earlier].destination != route.destination
            ]
            if skipped:
                text = (
                    f"through Envoy, a path with percent-escapes can miss the PathRegex of {join_names(skipped)}, "
                    "and get this route's PrefixRewrite instead; use PathPrefix or PathExact there"
                )
                yield UnreliableRule(at, Difference.REWRITE_GUARD, text)
        if route.http.path_regex:
            start, _ = split_literal_start(route.http.path_regex) or ("", "")
            by_regex[number] = start.lower()


def _on_own_headers(at: str, headers: Iterable[HeaderMatch]) -> Iterator[UnreliableRule]:
    for header in headers:
        name = folded_name(header.name)
        if name in _OWN_HEADERS or name.startswith(_OWN_PREFIXES):
            text = (
                f"proxies add, change or remove {header.name!r}, so this rule may not match what the client has sent "
                "or what the application gets; match on another header"
            )
            yield UnreliableRule(at, Difference.OWN_HEADERS, text)


def _on_shared_claims(at: str, headers: Iterable[HeaderMatch], sources: ClaimSources) -> Iterator[UnreliableRule]:
    for header in headers:
        if len(providers := sources.get(folded_name(header.name), ())) > 1:
            text = (
                f"the JWT providers {join_names(providers)} all set {header.name!r}, so if the service uses several, "
                "a second token can hide the claim from Envoy; use VerifyClaims, or give each provider its own header"
            )
            yield UnreliableRule(at, Difference.JWT_HEADERS, text)
