"""Finds the services that declare themselves as ``tcp``, to which HTTP permissions for ``*`` apply all the same."""

from collections.abc import Iterable

from node.api.http.reads.instances import CatalogInstances
from node.api.http.requests.context import Context
from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.model.proxy.protocol import protocol_of


async def tcp_services(ctx: Context, registered: Iterable[str]) -> list[str]:
    """Return the readable services whose ``service-defaults`` or sidecar's registration says ``tcp``.

    ``registered``: the names in the catalog. In ``proxy-defaults``, ``tcp`` only spells out the default.
    """
    entries = (await ctx.backend.query("config.list", {"kind": SERVICE_DEFAULTS.name}, mode="stale")).value
    names = {entry["Name"] for entry in entries if _says_tcp(entry)}
    async for row in CatalogInstances(ctx, registered):
        proxy = row.service.proxy
        if proxy is not None and proxy.destination_service_name and _says_tcp(proxy.config):
            names.add(proxy.destination_service_name)
    return sorted(names)


def _says_tcp(config: object) -> bool:
    return protocol_of(config).lower() == "tcp"
