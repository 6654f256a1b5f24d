"""Selects a node's or instance's address for each IP family from its tagged addresses. Pure."""

import socket
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from dnslib import QTYPE

from node.api.dns.message import Address
from node.backend.selection.wan_addresses import with_current_defaults
from raftstate.model.rows.catalog import InstanceHealth

_FAMILIES = {"ipv4": (QTYPE.A, socket.AF_INET), "ipv6": (QTYPE.AAAA, socket.AF_INET6)}


def by_family(main: Address, tagged: Mapping[str, Any]) -> tuple[Address, ...]:
    """Return at most one address of each family: that of ``lan_ipv4`` or ``lan_ipv6``, or else the main one."""
    addresses = {main.kind: main}
    for family, (kind, address_family) in _FAMILIES.items() if main.kind != QTYPE.CNAME else ():
        if host := _host(tagged.get(f"lan_{family}")):
            with suppress(OSError, ValueError):
                addresses[kind] = Address(kind, socket.inet_pton(address_family, host))
    return tuple(addresses.values())


def instance_tags(row: InstanceHealth) -> Mapping[str, Any]:
    """Return an instance's tags for `by_family`. Its own address wins in its family."""
    service = row.service
    tagged = with_current_defaults(service.tagged_addresses, service.address, service.port)
    if not service.address:
        return {**row.node.tagged_addresses, **tagged}
    own = "lan_ipv6" if ":" in service.address else "lan_ipv4"
    return {tag: value for tag, value in tagged.items() if tag != own}


def instance_wan_tags(row: InstanceHealth, translated: InstanceHealth) -> Mapping[str, Any]:
    """Like `instance_tags`, given an instance before and after its addresses were translated."""
    node = row.node
    service = row.service
    tagged = with_current_defaults(service.tagged_addresses, service.address, service.port)
    tags = wan_tags(tagged, service.address, translated.service.address)
    if translated.service.address:
        return tags
    return wan_tags(node.tagged_addresses, node.address, translated.node.address) | tags


def wan_tags(tagged: Mapping[str, Any], own: str, translated: str) -> dict[str, Any]:
    """Return the tags for `by_family` in another datacenter, given a row's address before and after translation.

    Agents default a service's WAN tag to its own address, which must not override the tag ``wan``.
    """
    tags = dict(tagged) if translated == own else {}
    wan = _host(tagged.get("wan"))
    for family in _FAMILIES:
        host = _host(tagged.get(f"wan_{family}"))
        is_overridden = host == own and bool(wan) and (":" in wan) == (":" in host)
        if host and not is_overridden:
            tags[f"lan_{family}"] = host
    return tags


def _host(tag: Any) -> str:
    """Return the host of a node's tag, which is a string, or of a service's, which also has a port."""
    return str((tag.get("Address") if isinstance(tag, Mapping) else tag) or "")
