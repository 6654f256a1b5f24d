"""The objects that behave differently from release 0.5.0 on."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, Rule, entries_with, values
from node.observability.diagnosis.rules.configuration import denied
from raftstate.entries.destination import stored_destination
from raftstate.entries.transparent import transparent_proxy_of
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.proxy.transparent import REGISTERED_ADDRESS, TRANSPARENT
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.rows.dns_name import CONNECT, QUERY, SERVICE, parse_in_any_domain
from raftstate.model.values.address import host_port, is_ip
from raftstate.model.values.clusters import peer_of, qualified_name, split_qualified_name

_FORWARDED_HOST = "have the load balancer set or remove X-Forwarded-Host, so that clients cannot choose the hostname"


def _destinations(inventory: Inventory) -> Iterator[Affected]:
    for name, entry in inventory.entries("service-defaults"):
        found = stored_destination(entry)
        if found is not None and len(found.addresses) > 1:
            change = "a call to one of its addresses reaches only that one, instead of being balanced over all"
            yield Affected("service-defaults", name, change, f"callers that need failover must call {name} by name")
        elif found is not None and found.has_multiple_hosts:
            yield Affected("service-defaults", name, "its wildcard also allows calls without TLS SNI")


def _requested_hosts(inventory: Inventory) -> Iterator[Affected]:
    defaults = (entry for kind in ("proxy-defaults", "service-defaults") for _, entry in inventory.entries(kind))
    modes = {entry.get("Mode") for entry in defaults} | {proxy.mode for _, proxy in inventory.sidecars}
    change = (
        "behind a transparent proxy, a Host or SNI selects it only if that name resolves to the dialed address;"
        " intentions do not apply to a call to any other address; an HTTP request with a Host outside it fails"
    )
    remedy = "have its callers use their sidecar's DNS resolver, and set MeshDestinationsOnly to block such calls"
    linked = values([entry for _, entry in inventory.entries("terminating-gateway")], "Services")
    with_sni = {service["Name"] for service in linked if service.get("SNI")}
    for name, entry in inventory.entries("service-defaults") if TRANSPARENT in modes else ():
        found = stored_destination(entry)
        if found is not None and (with_sni & {name, "*"} or not all(map(is_ip, found.addresses))):
            yield Affected("service-defaults", name, change, remedy)


def _maintenance(inventory: Inventory) -> Iterator[Affected]:
    meshed = {proxy.destination_service_name for _, proxy in inventory.sidecars}
    serving = {row.service.service for row in inventory.instances if row.status() != "critical"}
    for row in inventory.instances:
        if row.in_maintenance() and row.service.service in meshed - serving:
            change = f"{_instance(row)} is in maintenance and stops getting calls, and no other instance is healthy"
            yield Affected("service", row.service.service, change, "end the maintenance, or start another instance")


def _prefix_rewrites(inventory: Inventory) -> Iterator[Affected]:
    change = "a request gets a 400 if its rewritten path skips another rule, as /apiadmin does with /api stripped"
    routes = dict(inventory.entries("http-route"))
    if len(list(values(list(routes.values()), "Rules"))) > 1 or any(inventory.entries("request-limits")):
        for name, route in routes.items():
            if any(values(route, "Rules.Filters.URLRewrite.Path")) or any(
                values(route, "Rules.Services.Filters.URLRewrite.Path")
            ):
                yield Affected("http-route", name, change)
    for name, router in inventory.entries("service-router"):
        if any(values(router, "Routes.Destination.PrefixRewrite")):
            yield Affected("service-router", name, f"{change}, or leaves its prefix")


def _forwarded_hosts(inventory: Inventory) -> Iterator[Affected]:
    behind_proxies = {
        name for name, entry in inventory.entries("api-gateway") if any(values(entry, "Listeners.TrustedProxies"))
    }
    for name, route in inventory.entries("http-route"):
        if behind_proxies.isdisjoint(values(route, "Parents.Name")):
            continue
        if any(values(route, "Rules.Filters.ForwardAuth")):
            change = "the authentication service gets the hostname in a trusted proxy's X-Forwarded-Host"
            yield Affected("http-route", name, change, _FORWARDED_HOST)
        redirects = (
            *values(route, "Rules.Filters.RequestRedirect"),
            *values(route, "Rules.Services.Filters.RequestRedirect"),
        )
        if any(not redirect.get("Hostname") for redirect in redirects):
            change = "redirects use the hostname in a trusted proxy's X-Forwarded-Host"
            yield Affected("http-route", name, change, _FORWARDED_HOST)


def _plaintext_names(inventory: Inventory) -> Iterator[Affected]:
    """Yield the transparent proxies whose apps have called a name that now goes through the mesh."""
    meshed = {proxy.destination_service_name.lower() for _, proxy in inventory.sidecars}
    datacenter = inventory.agent["Config"]["Datacenter"]
    for row in inventory.traffic.get("Egress", ()):
        source = row["Source"]
        if (name := next(parse_in_any_domain(row["Host"], datacenter), None)) is None:
            continue
        calls = f"its calls to {row['Host']}:{row['Port']} go through the mesh"
        if name.lookup == QUERY or (name.lookup in (SERVICE, CONNECT) and name.cluster):
            yield Affected("service", source, f"{calls} if that is a mesh service", "allow them with an intention")
        elif name.lookup in (SERVICE, CONNECT) and name.name in meshed:
            if inventory.evidence.allows(source, name.name):
                yield Affected("service", source, f"{calls}, to the registered port of {name.name}")
            else:
                denial = denied(inventory.evidence, source, name.name, calls)
                yield Affected("service", source, denial.text, denial.remedy)


def _virtual_addresses(inventory: Inventory) -> Iterator[Affected]:
    for row in inventory.instances:
        for address in values(row.service.tagged_addresses, f"{REGISTERED_ADDRESS}.Address"):
            service = (row.service.proxy and row.service.proxy.destination_service_name) or row.service.service
            change = f"transparent proxies send calls for its tagged address virtual, {address}, through the mesh"
            yield Affected("service", service, change)


def _dialed_directly(inventory: Inventory) -> Iterator[Affected]:
    evidence = inventory.evidence
    everyone = transparent_proxy_of(evidence.declared.lookup("proxy-defaults", "global")).dialed_directly
    direct = {
        name
        for _, proxy in inventory.sidecars
        for name in [proxy.destination_service_name]
        if everyone
        or proxy.transparent.dialed_directly
        or transparent_proxy_of(evidence.declared.lookup("service-defaults", name)).dialed_directly
    }
    proxied = {(row.node.node, proxy.destination_service_id) for row, proxy in inventory.sidecars}
    rows = [row for row in inventory.instances if row.service.service in direct and row.service.port]
    endpoints = Counter(map(_endpoint, rows))
    for row in rows:
        calls = f"transparent proxies reject calls to {_endpoint(row)}, the address of {_instance(row)}"
        if (row.node.node, row.service.id) not in proxied:
            yield Affected("service", row.service.service, f"{calls}, which has no sidecar", "start its sidecar")
        elif endpoints[_endpoint(row)] > 1:
            remedy = "call it by a DNS name, which may have a tag"
            yield Affected("service", row.service.service, f"{calls}, which another instance shares", remedy)


def _peer_protocols(inventory: Inventory) -> Iterator[Affected]:
    change = "calls to {} are balanced and retried by request if the peer exports it with an HTTP protocol"
    remedy = 'to keep relaying connections, set protocol = "tcp" in the upstream\'s config'
    pairs = inventory.traffic.get("Pairs", ())  # a transparent proxy registers no upstreams
    protocols = {(row["Source"], row["Destination"]): "" for row in pairs if row["Protocol"] == "tcp"}
    for _, proxy in inventory.sidecars:
        for upstream in proxy.upstreams:
            name = qualified_name(upstream.destination_name, upstream.cluster(""))
            protocols[proxy.destination_service_name, name] = upstream.config.get("protocol", "")
    for (caller, name), protocol in protocols.items():
        if not protocol and peer_of(split_qualified_name(name)[1]):
            yield Affected("service", caller, change.format(name), remedy)


def _exported_protocols(inventory: Inventory) -> Iterator[Affected]:
    for row in inventory.read(inventory.api.peerings.exported_services()) or ():
        if (protocol := declared_protocol(inventory.evidence.entries, row["Service"])) in HTTP_PROTOCOLS:
            change = f"once a peer is upgraded, it calls this service as {protocol}, and balances by request"
            yield Affected("service", row["Service"], change)


def _legacy_acl_keys(inventory: Inventory) -> Iterator[Affected]:
    """Yield the agents without ACLs. The API does not show the keys in their files."""
    change = "ACLs are off, and turn on if a Consul configuration file sets acl_datacenter"
    remedy = "search the agents' configuration files for that key, and give their clients tokens first"
    own = inventory.agent
    if own["Member"]["Tags"].get("acls") == "0":
        yield Affected("datacenter", own["Config"]["Datacenter"], change, remedy)
    for row in inventory.traffic.get("DifferingSettings", ()):
        if row["Setting"] == "acl_enabled":
            yield Affected("node", row["Node"], change, remedy)


def _instance(row: InstanceHealth) -> str:
    return f"{row.service.id} on {row.node.node}"


def _endpoint(row: InstanceHealth) -> str:
    return host_port(row.service.address or row.node.address, row.service.port)


RULES: tuple[Rule, ...] = (
    _destinations,
    _requested_hosts,
    _maintenance,
    _prefix_rewrites,
    _forwarded_hosts,
    entries_with(
        "http-route",
        "Rules.Filters.ForwardAuth",
        "the authentication service also gets Sec-WebSocket-*, Content-*, If-* and Range headers",
    ),
    _plaintext_names,
    _virtual_addresses,
    _dialed_directly,
    _peer_protocols,
    _exported_protocols,
    entries_with("service-resolver", "Redirect.Peer", "its calls use the protocol that the peer exports"),
    _legacy_acl_keys,
)
