"""What a tap on a service cannot see. The caller has checked that the token may write the service."""

from node.api.http.requests.context import Context
from node.backend.selection.gateways import entries_of
from node.errors import Refused
from node.observability.traffic.view import service_modes
from raftstate.entries.extensions import external_authz_among
from raftstate.entries.gateway_status import Entries
from raftstate.entries.kinds.service_defaults import port_protocols
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import declared_protocol, protocol_of
from raftstate.model.rows.catalog import ALL_GATEWAYS, InstanceHealth
from raftstate.model.rows.intention import Intention


async def may_read_requests(ctx: Context, service: str) -> bool:
    """Return False if the proxies certainly relay the service's calls as TCP. Raises NodeError."""
    entries = await entries_of(ctx.unfiltered, mode="stale", services=[service])
    proxies = await ctx.unfiltered.query("health.connect", {"service": service}, mode="stale")
    matching = await ctx.unfiltered.query("intentions.match", {"by": "destination", "name": service}, mode="stale")
    if proxies.filtered or matching.filtered:  # by another datacenter
        return True
    registered = (row.service.proxy for row in proxies.decode(list[InstanceHealth]))
    protocols = {protocol_of(proxy.config).lower() for proxy in registered if proxy is not None}
    has_permissions = any(row.permissions or row.jwt for row in matching.decode(list[Intention]))
    return has_permissions or not protocols.isdisjoint(HTTP_PROTOCOLS) or _entries_need_http(entries, service)


def _entries_need_http(entries: Entries, service: str) -> bool:
    if any((kind, service) in entries for kind in ALL_GATEWAYS):
        return True
    by_port = dict(port_protocols(entries.get(("service-defaults", service))))
    protocols = {declared_protocol(entries, service), *by_port.values()}
    if not protocols.isdisjoint(HTTP_PROTOCOLS) or external_authz_among(entries, service):
        return True
    # A sidecar reads the requests from a gateway if it must check the headers with a JWT's claims.
    rules = (
        rule for (kind, _), entry in entries.items() if kind == "http-route" for rule in entry.get("Rules") or ()
    )
    is_routed = any(item.get("Name") == service for rule in rules for item in rule.get("Services") or ())
    return is_routed and any(kind == "jwt-provider" for kind, _ in entries)


async def callers_with_old_connections(ctx: Context, service: str) -> list[str]:
    """Return the callers whose connections are relayed as TCP, although all of the service's ports have HTTP now."""
    entries = await entries_of(ctx.unfiltered, mode="stale", services=[service])
    by_port = dict(port_protocols(entries.get(("service-defaults", service))))
    if not {declared_protocol(entries, service), *by_port.values()}.issubset(HTTP_PROTOCOLS):
        return []
    try:
        _, traffic = await ctx.mesh.read()
    except Refused:  # by another datacenter
        return []
    pairs = (pair for pair in traffic["Pairs"] if pair["Destination"] == service)
    return sorted(pair["Source"] for pair in pairs if pair.get("HasUnparsed"))


async def is_unreported(ctx: Context, service: str) -> bool:
    """Whether one of the service's proxies is known to report no calls. Raises NodeError."""
    try:
        _, traffic = await ctx.mesh.read()
    except Refused:  # by another datacenter
        return False
    return service in (service_modes(traffic["Sidecars"]) | traffic)["UnreportedServices"]
