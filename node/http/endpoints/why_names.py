"""Lets ``lictor why`` accept a destination as a transparent proxy's app calls it."""

from __future__ import annotations

from node.http.context import Context
from node.queries.gateways import entries_of
from node.traffic.egress import ExternalServices
from raftstate.model.dns_name import CONNECT, SERVICE, VIRTUAL, parse_name, split_domain


async def external_services(ctx: Context) -> ExternalServices:
    """Return the external services that the request's token may read."""
    return ExternalServices(await entries_of(ctx.backend))


async def called_service(ctx: Context, name: str) -> str:
    """Return the service behind ``api.service.consul`` or ``HOST[:PORT]``; otherwise the name itself."""
    if "." not in name or "@" in name or name in (await ctx.backend.query("catalog.services")).value:
        return name
    host, _, port = name.lower().partition(":")
    host = host.rstrip(".")
    labels, domain = split_domain(host, ctx.agent.options.dns_domains)
    if domain and (parsed := parse_name(labels, ctx.datacenter)) and parsed.lookup in (SERVICE, CONNECT, VIRTUAL):
        return parsed.key
    external = await external_services(ctx)
    ports = [int(port)] if port.isdecimal() and len(port) <= 5 else [] if port else external.ports
    return next(filter(None, (external.service_of({"Host": host, "Port": item}) for item in ports)), name)
