"""The addresses of a mesh gateway: those that it registers, and those on which it listens.

As in Consul, the registration has both. ``Proxy.Config`` can name the addresses to bind, as in Nomad's jobs.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from cli.commands.connect.gateway_bootstrap import BIND_ADDRESSES, NO_DEFAULT_BIND, configured_binds
from cli.errors import CliError, UsageError
from raftstate.model.proxy.settings import resolve_settings
from raftstate.model.rows.mesh_gateway import DEFAULT_PORT, HostPort
from raftstate.model.values.address import WILDCARD_ADDRESSES, is_ip, listen_address, parse_address
lazy from node.api.client.results import AgentServiceRow
lazy from node.config.consul.addresses import BadAddress, expand_templates
lazy from node.config.consul.this_host import interfaces

BIND_TAGGED = "envoy_gateway_bind_tagged_addresses"
EXPOSE_SERVERS_NOTE = (
    "-expose-servers has no effect: federated servers connect to each other directly, and peers use mesh gateways"
    " if the mesh entry sets PeerThroughMeshGateways. If this cluster is behind NAT, set"
    " dialable = false under [federation] on its servers"
)


class MeshAddresses(NamedTuple):
    """The addresses that flags give, in addition to the gateway's own."""

    wan: HostPort | None = None
    binds: Mapping[str, HostPort] = {}
    """By name. Port 0 stands for the registered port."""


def gateway_address(text: str, flag: str) -> HostPort:
    """Parse ``HOST``, ``HOST:PORT`` or ``:PORT``, where the host may be a go-sockaddr template. Raises UsageError."""
    if "{{" in text:
        text = _expand(text, flag)
    try:
        return parse_address(text, 0)
    except ValueError:
        raise UsageError(f"{flag} {text!r}: expected HOST:PORT, with a port from 1 to 65535") from None


def _expand(text: str, flag: str) -> str:
    try:
        return expand_templates(text, interfaces())
    except BadAddress as error:
        raise UsageError(f"{flag} {text!r}: {error}") from None


def parse_binds(texts: Sequence[str]) -> dict[str, HostPort]:
    """Parse Consul's ``-bind-address NAME=IP:PORT`` flags. Raises UsageError."""
    binds = {}
    for text in texts:
        name, _, address = text.partition("=")
        host, number = gateway_address(address, "-bind-address")
        if not (name and address and is_ip(host or "0.0.0.0")):
            raise UsageError(f"-bind-address {text!r}: expected NAME=IP:PORT")
        binds[name] = host or "0.0.0.0", number
    return binds


def with_addresses(
    definition: Mapping[str, Any], before: AgentServiceRow | None, given: MeshAddresses
) -> dict[str, Any]:
    """Complete a gateway's registration. What no flag sets is kept from ``before``, the current registration."""
    port = definition.get("Port") or DEFAULT_PORT
    wan = (before.get("TaggedAddresses") or {}).get("wan") if before else None
    if given.wan is not None:
        if given.wan[0] in WILDCARD_ADDRESSES:
            raise UsageError(f"-wan-address {given.wan[0]} is not an address that other clusters can connect to")
        wan = {"Address": given.wan[0], "Port": given.wan[1] or port}
    config = dict((before.get("Proxy") or {}).get("Config") or {}) if before else {}
    if given.binds:
        binds = {name: {"Address": host, "Port": number} for name, (host, number) in given.binds.items()}
        config |= {BIND_ADDRESSES: binds, NO_DEFAULT_BIND: True}
    return {
        **definition,
        "Port": port,
        **({"TaggedAddresses": {**(definition.get("TaggedAddresses") or {}), "wan": wan}} if wan else {}),
        **({"Proxy": {"Config": config}} if config else {}),
    }


def listen_addresses(row: AgentServiceRow, node_address: str) -> tuple[HostPort, ...]:
    """Return the addresses on which a registered gateway listens. Raises UserFacingError."""
    config = (row.get("Proxy") or {}).get("Config") or {}
    port = row["Port"]
    config = {name.replace("envoy_mesh_gateway_", "envoy_gateway_"): value for name, value in config.items()}
    addresses = [(host, number or port) for host, number in configured_binds(row["ID"], config)]
    if not config.get(NO_DEFAULT_BIND):
        bind_address = resolve_settings(config).bind_address
        default = listen_address(bind_address, row["Address"], node_address)
        wan = str(((row.get("TaggedAddresses") or {}).get("wan") or {}).get("Address") or "")
        needs_ipv6 = default == "0.0.0.0" and ":" in wan and not bind_address
        addresses.append(("::" if needs_ipv6 else default, port))  # "::" includes IPv4
    if config.get(BIND_TAGGED):
        addresses += [(item["Address"], item["Port"] or port) for item in (row.get("TaggedAddresses") or {}).values()]
    if not (port and addresses):
        raise CliError(f"the mesh gateway {row['ID']} has nothing to listen on: register it with a Port")
    wildcards = {(":" in host, number) for host, number in addresses if host in WILDCARD_ADDRESSES}
    return tuple(
        (host, number)
        for host, number in dict.fromkeys(addresses)
        if host in WILDCARD_ADDRESSES or wildcards.isdisjoint({(":" in host, number), (True, number)})
    )
