"""``?merge-central-config``: services as their sidecars see them, with defaults from configuration entries."""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from aiohttp import web

from node.api.http.requests.context import Context
from node.backend.new_defaults import as_looked_up
from node.backend.selection.proxy_mode import with_mode
from node.backend.selection.proxy_settings import upstream_config
from raftstate.entries.affected import Entries
from raftstate.entries.compiler import DEFAULTS
from raftstate.model.proxy.protocol import default_protocol, protocol_of
from raftstate.model.proxy.settings import sidecar_config
from raftstate.model.rows.catalog import CatalogService, InstanceHealth, ServiceInstance, ServiceProxy, Upstream

Entry = Mapping[str, Any]


def merged_tables(request: web.Request) -> tuple[str, ...]:
    """Return the tables that `central_config` reads, for a query's ``depends_on``."""
    return ("defaults",) if "merge-central-config" in request.query else ()


async def central_config(ctx: Context, request: web.Request) -> Callable[[Any], Any] | None:
    """Return a function that merges the entries' defaults into a row, or None if the request does not ask for it."""
    if "merge-central-config" not in request.query or request.query.get("peer"):  # local defaults do not apply there
        return None
    entries = (await ctx.backend.query("config.list", {"kind": "service-defaults"})).value
    proxy_defaults = (await ctx.backend.query("config.get", {"kind": "proxy-defaults", "name": "global"})).value
    defaults = await as_looked_up(ctx.backend, {(entry["Kind"], entry["Name"]): entry for entry in entries})
    return lambda row: merge_defaults(row, defaults, proxy_defaults)


def merge_defaults[Row: (InstanceHealth, CatalogService, ServiceInstance)](
    row: Row, defaults: Entries, proxy_defaults: Entry | None
) -> Row:
    """Return a row merged with the entries' defaults. Registered values take precedence. Pure."""
    if isinstance(row, InstanceHealth):
        return msgspec.structs.replace(row, service=merge_defaults(row.service, defaults, proxy_defaults))
    if isinstance(row, CatalogService):
        proxy = _proxy(row.service_name, row.service_proxy, defaults, proxy_defaults)
        return msgspec.structs.replace(row, service_proxy=proxy)
    return msgspec.structs.replace(row, proxy=_proxy(row.service, row.proxy, defaults, proxy_defaults))


def _proxy(
    service: str, registered: ServiceProxy | None, defaults: Entries, proxy_defaults: Entry | None
) -> ServiceProxy | None:
    proxy = registered or ServiceProxy()
    service_defaults = defaults.get((DEFAULTS, proxy.destination_service_name or service))
    config = _with_protocol(
        sidecar_config(proxy.config, service_defaults, proxy_defaults),
        protocol_of(proxy.config),
        service_defaults,
        proxy_defaults,
    )
    if registered is None and not config:
        return None

    def upstream(item: Upstream) -> Upstream:
        name = item.destination_name
        config = upstream_config(item.config, name, service_defaults, item.destination_peer.lower())
        return msgspec.structs.replace(
            item, config=_with_protocol(config, protocol_of(config), defaults.get((DEFAULTS, name)), proxy_defaults)
        )

    if registered is not None:
        proxy = with_mode(proxy, service_defaults, proxy_defaults)
    return msgspec.structs.replace(proxy, config=config, upstreams=tuple(map(upstream, proxy.upstreams)))


def _with_protocol(
    config: dict[str, Any], declared: str, defaults: Entry | None, proxy_defaults: Entry | None
) -> dict[str, Any]:
    protocol = declared or default_protocol(defaults, proxy_defaults)
    return {**config, "protocol": protocol} if protocol else config
