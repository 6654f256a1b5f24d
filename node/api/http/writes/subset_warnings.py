"""Warns of subsets that will have no instances. Consul checks only a filter's syntax, so they must be accepted."""

from collections.abc import Mapping, Sequence
from typing import Any

from node.api.http.reads.selectors import row_filter
from node.api.http.requests.context import Context
from node.backend.state_reads.read_ahead import Query
from raftstate.entries.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.model.rows.catalog import KIND_TERMINATING_GATEWAY, InstanceHealth
from raftstate.model.values.filter import BadFilter
from raftstate.state.commands import SetConfigEntry

Entries = dict[str, Mapping[str, Any]]
"""The entries of one kind, by name."""
SINGLE_READS_MAX = 16


async def subset_warnings(ctx: Context, commands: Sequence[Any]) -> list[str]:
    """Return the warnings about the subsets that these commands write, or put behind a terminating gateway."""
    resolvers = {name: entry for name, entry in _written(commands, SERVICE_RESOLVER.name).items() if _filters(entry)}
    gateways = _written(commands, KIND_TERMINATING_GATEWAY)
    warnings = [text for name, entry in resolvers.items() for text in await _invalid_filters(name, entry)]
    if resolvers:
        warnings += _behind_gateways(resolvers, await _stored(ctx, KIND_TERMINATING_GATEWAY) | gateways)
    if gateways:
        warnings += _behind_gateways(await _linked_resolvers(ctx, gateways), gateways)
    return list(dict.fromkeys(warnings))


def subset_queries(command: Any) -> list[Query]:
    """Return the query that `subset_warnings` runs for a resolver."""
    has_filters = any(map(_filters, _written([command], SERVICE_RESOLVER.name).values()))
    return [("config.list", {"kind": KIND_TERMINATING_GATEWAY})] if has_filters else []


def _written(commands: Sequence[Any], kind: str) -> Entries:
    return {item.name: item.entry for item in commands if isinstance(item, SetConfigEntry) and item.kind == kind}


async def _stored(ctx: Context, kind: str) -> Entries:
    result = await ctx.backend.query("config.list", {"kind": kind}, mode="stale")
    return {entry["Name"]: entry for entry in result.value}


async def _linked_resolvers(ctx: Context, gateways: Entries) -> Entries:
    """Return at least the resolvers of these gateways' services."""
    names = {item.get("Name", "") for entry in gateways.values() for item in entry.get("Services") or ()}
    if len(names) > SINGLE_READS_MAX:
        return await _stored(ctx, SERVICE_RESOLVER.name)
    wanted = [{"kind": SERVICE_RESOLVER.name, "name": name} for name in names]
    found = [(await ctx.backend.query("config.get", params, mode="stale")).value for params in wanted]
    return {entry["Name"]: entry for entry in found if entry is not None}


def _filters(resolver: Mapping[str, Any]) -> dict[str, str]:
    subsets = resolver.get("Subsets") or {}
    return {name: subset["Filter"] for name, subset in subsets.items() if subset and subset.get("Filter")}


async def _invalid_filters(service: str, resolver: Mapping[str, Any]) -> list[str]:
    warnings = []
    for subset, expression in _filters(resolver).items():
        try:
            await row_filter(expression, InstanceHealth)
        except BadFilter as error:
            warnings.append(_warning(service, f"the Filter of subset {subset!r} may select no instance: {error}"))
    return warnings


def _behind_gateways(resolvers: Entries, gateways: Entries) -> list[str]:
    links = [(name, item.get("Name")) for name, entry in gateways.items() for item in entry.get("Services") or ()]
    return [
        _warning(
            service,
            f"a subset with a Filter has no instances behind the terminating gateway {gateway}; "
            "register each such subset as a separate service",
        )
        for gateway, service in links
        if _filters(resolvers.get(service, {}))
    ]


def _warning(service: str, text: str) -> str:
    return f"{SERVICE_RESOLVER.name} {service!r}: {text}"
