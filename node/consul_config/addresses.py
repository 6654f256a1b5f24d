"""Addresses in Consul's configuration: IP addresses, and templates that select one of the host's addresses. Pure."""

from __future__ import annotations

import ipaddress
import re

from node.consul_config.host import NETWORKS, Interfaces, addresses_of, within
from node.consul_config.templates import BadTemplate, addresses_named

_TEMPLATE = re.compile(r"\{\{-?\s*(.*?)\s*-?\}\}")


class BadAddress(ValueError):
    """The string is not an address, or matches none of the host's addresses."""


def filled_in(text: str, host: Interfaces) -> str:
    """Return a string with its templates replaced by addresses. Raises BadAddress."""
    try:
        return _TEMPLATE.sub(lambda match: " ".join(addresses_named(match[1], host)), text)
    except BadTemplate as error:
        raise BadAddress(str(error)) from None


def resolve(text: str, host: Interfaces) -> list[str]:
    """Return the addresses that a value resolves to. Raises BadAddress."""
    named = filled_in(text, host).split()
    if not named:
        raise BadAddress(f"{text!r} matches no address of this host")
    return list(dict.fromkeys(map(_address, named)))


def own_address(host: Interfaces) -> str:
    """Return the default advertise address: the host's only private address, or loopback if it has none.

    Raises BadAddress if there are several.
    """
    own = [address.address for address in addresses_of(host) if address.address.version == 4]
    usual = [item for item in own if item.is_private and not item.is_loopback and not item.is_link_local]
    # Carrier-grade NAT addresses (100.64.0.0/10), which overlay networks also use, count only if there is no other.
    found = list(dict.fromkeys(map(str, usual or [item for item in own if within(item, NETWORKS["6598"])])))
    if len(found) > 1:
        raise BadAddress(f"this host has several private addresses ({', '.join(found)}): choose one")
    return found[0] if found else "127.0.0.1"


def _address(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text.strip("[]")))
    except ValueError:
        if text == "localhost":
            return "127.0.0.1"
        raise BadAddress(f"{text!r} is not an IP address") from None
