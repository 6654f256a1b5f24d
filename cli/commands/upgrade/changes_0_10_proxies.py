"""The rules that one of the two proxies reads differently from release 0.10.0 on."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, values
from raftstate.entries.checks import body_fields, read_entry
from raftstate.entries.consul_meanings import has_uneven_rewrite, is_written_encoded, overridden_by_splits
from raftstate.model.proxy.sidecar_facts import facts_in
from raftstate.model.rows.intention import Intention

_HEADER_NAMES = (
    ("service-router", "Routes.Match.HTTP.Header.Name"),
    ("http-route", "Rules.Matches.Headers.Name"),
    ("request-limits", "Limits.Match.HTTP.Header.Name"),
    ("request-tests", "Faults.Match.HTTP.Header.Name"),
    ("request-tests", "Mirrors.Match.HTTP.Header.Name"),
)
_DECODE = "decode the escapes and + signs in QueryParam"
_REVIEW = "check that this is what you want"


def _was_unseen(header: str) -> bool:
    return header.startswith(":") or header.lower() in ("upgrade", "connection")


def newly_matching_rules(inventory: Inventory) -> Iterator[Affected]:
    """Yield the intentions and entries with a condition that a proxy used to miss."""
    for row in msgspec.convert(inventory.read(inventory.api.intentions.all()) or [], list[Intention]):
        name = f"{row.source_name} => {row.destination_name}"
        headers = [header for item in row.permissions for header in item.http.header]
        for header in sorted({item.name for item in headers if _was_unseen(item.name)}):
            yield Affected("intention", name, f"its permission on {header} now matches in both proxies", _REVIEW)
        paths = [item.http.path_regex or item.http.path_exact or item.http.path_prefix for item in row.permissions]
        if any("%" in path for path in paths):
            yield Affected("intention", name, "its path with a percent-escape now matches in both proxies", _REVIEW)
        if any({"^", "$"} & set(item.regex) for item in headers) and runs_envoy(inventory):
            yield Affected("intention", name, "Envoy now tests its anchored Regex on each element of a list", _REVIEW)
    for kind, path in _HEADER_NAMES:
        for name, entry in inventory.entries(kind):
            for header in sorted(set(filter(_was_unseen, values(entry, path)))):
                yield Affected(kind, name, f"its condition on {header} now matches in the built-in proxy", _REVIEW)


def envoy_routes(inventory: Inventory) -> Iterator[Affected]:
    """Yield the routers that Envoy now applies as the built-in proxy does."""
    splitters = [entry for _, entry in inventory.entries("service-splitter")]
    for name, entry in inventory.entries("service-router"):
        changes = set()
        for route in read_entry("service-router", name, body_fields(entry)).routes:
            if conditions := route.http.query_param:
                remedy = _DECODE if any(map(is_written_encoded, conditions)) else ""
                changes.add(("a restarted Envoy decodes a query parameter before it compares it", remedy))
            if has_uneven_rewrite(route):
                changes.add(("Envoy now joins PrefixRewrite and the rest of the path with one slash", ""))
        if overridden_by_splits(entry, splitters):
            changes.add(("Envoy now applies a split's RequestHeaders after the route's", ""))
        if changes and runs_envoy(inventory):
            yield from (Affected("service-router", name, *change) for change in sorted(changes))


def runs_envoy(inventory: Inventory) -> bool:
    """Whether any sidecar is an Envoy."""
    facts = (facts_in(check) for row, _ in inventory.sidecars for check in row.checks)
    return any(item is not None and item.is_envoy for item in facts)
