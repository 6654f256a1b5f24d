"""Selects a node's or instance's address for each IP family from its tagged addresses. Pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Any

from dnslib import QTYPE

from node.dns.message import Address

_FAMILIES = ("ipv4", "ipv6")


def by_family(main: Address, tagged: Mapping[str, Any]) -> tuple[Address, ...]:
    """Return at most one address of each family: that of ``lan_ipv4`` or ``lan_ipv6``, or else the main one."""
    addresses = {main.kind: main}
    for family in _FAMILIES if main.kind != QTYPE.CNAME else ():
        if host := _host(tagged.get(f"lan_{family}")):
            try:
                packed = ipaddress.ip_address(host).packed
            except ValueError:
                continue
            kind = QTYPE.A if len(packed) == 4 else QTYPE.AAAA
            addresses[kind] = Address(kind, packed)
    return tuple(addresses.values())


def wan_tags(tagged: Mapping[str, Any], own: str, translated: str) -> dict[str, Any]:
    """Return the tags for `by_family` in another datacenter, given a row's address before and after translation.

    Agents default a service's WAN tag to its own address, which must not override the tag ``wan``.
    """
    tags, wan = dict(tagged) if translated == own else {}, _host(tagged.get("wan"))
    for family in _FAMILIES:
        host = _host(tagged.get(f"wan_{family}"))
        is_overridden = host == own and bool(wan) and (":" in wan) == (":" in host)
        if host and not is_overridden:
            tags[f"lan_{family}"] = host
    return tags


def _host(tag: Any) -> str:
    """Return the host of a node's tag, which is a string, or of a service's, which also has a port."""
    return str((tag.get("Address") if isinstance(tag, Mapping) else tag) or "")
