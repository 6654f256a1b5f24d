"""Warns of writes that Envoy cannot follow, or can apply only by closing connections that are still allowed."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from node.api.http.requests.context import Context
from raftstate.entries.any_case import AnyCaseEntries
from raftstate.entries.lint import WARNINGS_MAX
from raftstate.entries.lint.envoy import differences_in
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.proxy.settings import ALL, DECLARED, HTTP, INBOUND, INBOUND_HTTP, settings_of
from raftstate.model.proxy.sidecar_facts import facts_in
from raftstate.model.rows.catalog import SIDECAR_SUFFIX, Check
from raftstate.model.rows.intention import Intention
from raftstate.model.values.wording import join_names

Entries = Mapping[tuple[str, str], Any]
"""By kind and name; None for a deleted one."""

_CLOSED_BY_SETTING = {
    "proxy-defaults": {
        "AccessLogs": HTTP,
        **{f"Config.{key}": item.closes for key, item in DECLARED.items() if item.closes},
        "EnvoyExtensions": INBOUND,
        "Mode": ALL,
        "TransparentProxy.OutboundListenerPort": ALL,
    },
    "service-defaults": {
        **{item.entry_field: item.closes for item in DECLARED.values() if item.entry_field and item.closes},
        "EnvoyExtensions": INBOUND,
        "Mode": ALL,
        "Protocol": "connections to it",
        "TransparentProxy.OutboundListenerPort": ALL,
        "UpstreamConfig.Defaults.BalanceOutboundConnections": ALL,
        "UpstreamConfig.Defaults.Protocol": ALL,
        "UpstreamConfig.Overrides.BalanceOutboundConnections": ALL,
        "UpstreamConfig.Overrides.Protocol": ALL,
    },
    "mesh": {"HTTP.Incoming.RequestNormalization": INBOUND_HTTP, "TLS.Incoming.ECDHCurves": INBOUND},
}
"""The settings that `node.api.envoy.listeners` puts in a listener or a filter chain."""
_APPLIED_BY_OTHERS = ("mesh", "service-resolver", "service-router", "service-splitter")
"""The kinds that do not configure the sidecar of the service that they name."""


async def envoy_warnings(
    ctx: Context, stored: Entries, entries: Entries, intentions: Sequence[Intention]
) -> list[str]:
    """Return the warnings about entries and intentions that have not been written yet."""
    after = {**stored, **entries}
    settings = [
        (kind, name, path, closed)
        for (kind, name), entry in entries.items()
        for path, closed in _CLOSED_BY_SETTING.get(kind, {}).items()
        if _value_at(stored.get((kind, name)), path) != _value_at(entry, path)
        and (path != "Protocol" or declared_protocol(stored, name) != declared_protocol(after, name))
    ]
    if not (settings or _features(intentions)):
        return []
    with_sidecar, with_envoy = await _services_with_proxies(ctx)
    warnings = []
    for kind, name, path, closed in settings:
        affected = with_envoy
        affects_callers = path == "Protocol" and name in with_sidecar
        if kind == "service-defaults" and not affects_callers:
            affected = with_envoy & {name}
        if affected:
            warnings.append(_warning(f"{kind} {name!r}: changing {path}", affected, closed))
    for name in sorted(with_envoy & {item.destination_name for item in intentions}):
        if not ctx.may_read("intention", name):
            continue
        current = await ctx.backend.query("intentions.match", {"by": "destination", "name": name})
        written = _features(item for item in intentions if item.destination_name == name)
        if added := sorted(written - _features(current.decode(list[Intention]))):
            warnings.append(_warning(f"the first intention with {join_names(added)}", {name}, INBOUND))
    return warnings


async def unfollowed_by_envoy(ctx: Context, rows: Entries, after: Entries) -> list[str]:
    """Return the warnings about settings that a running Envoy treats differently. ``rows`` include intentions."""
    existing = AnyCaseEntries({key: entry for key, entry in after.items() if entry is not None})
    differences = (
        (kind, name, *item)
        for (kind, name), fields in rows.items()
        for item in differences_in(kind, name, fields, existing)
    )
    found = await asyncio.to_thread(lambda: list(differences))
    if not found:
        return []
    _, with_envoy = await _services_with_proxies(ctx)
    warnings = []
    for kind, name, at, row in found[:WARNINGS_MAX]:
        fields = rows[kind, name]
        service = fields.get("DestinationService") or fields.get("DestinationName") or name
        affected = with_envoy if kind in _APPLIED_BY_OTHERS else with_envoy & {service}
        if affected:
            warnings.append(f"{kind} {name!r}: {at}: the Envoy of {join_names(sorted(affected))} {row.envoy}")
    return warnings


def _warning(change: str, services: set[str], closed: str) -> str:
    return (
        f"{change} makes the Envoy sidecars of {join_names(sorted(services))} close any {closed} after Envoy's "
        "--drain-time-s; calls that take longer fail"
    )


def _value_at(value: Any, path: str) -> Any:
    """Return the value at a path of keys, which continues in each item of a list; None if it is empty."""
    if not path:
        return value if value and (not isinstance(value, Mapping) or any(value.values())) else None
    if isinstance(value, list):
        return [found for item in value if (found := _value_at(item, path))] or None
    key, _, rest = path.partition(".")
    return _value_at(settings_of(value).get(key.lower()), rest)


def _features(intentions: Iterable[Intention]) -> set[str]:
    """Return what the intentions require of every inbound filter chain."""
    features = set()
    for intention in intentions:
        matches = [permission.http for permission in intention.permissions if permission.http is not None]
        requirements = [intention.jwt, *(permission.jwt for permission in intention.permissions)]
        if any(requirement and requirement.providers for requirement in requirements):
            features.add("JWTs")
        if any(match.header for match in matches):
            features.add("headers")
        if any(match.methods for match in matches):
            features.add("methods")
    return features


async def _services_with_proxies(ctx: Context) -> tuple[set[str], set[str]]:
    """Return the readable services that have a sidecar, and those that have an Envoy."""
    checks = (await ctx.backend.query("health.state", {"state": "any"})).decode(list[Check])
    with_sidecar = set()
    with_envoy = set()
    for check in checks:
        service = check.service_name.removesuffix(SIDECAR_SUFFIX)
        if service != check.service_name and ctx.may_read("service", service):
            with_sidecar.add(service)
            if (facts := facts_in(check)) is not None and facts.is_envoy:
                with_envoy.add(service)
    return with_sidecar, with_envoy
