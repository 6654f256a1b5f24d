"""Addresses in Consul's configuration: IP addresses, and templates that select one of the host's addresses. Pure."""

import ipaddress
import re

from node.config.consul.host import NETWORKS, Interfaces, host_addresses, in_networks
from node.config.consul.templates import BadTemplate, evaluate_template

_TEMPLATE = re.compile(r"\{\{-?\s*(.*?)\s*-?\}\}")


class BadAddress(ValueError):
    """The string is not an address, or matches none of the host's addresses."""


def expand_templates(text: str, host: Interfaces) -> str:
    """Return a string with its templates replaced by addresses. Raises BadAddress."""
    try:
        return _TEMPLATE.sub(lambda match: " ".join(evaluate_template(match[1], host)), text)
    except BadTemplate as error:
        raise BadAddress(str(error)) from None


def resolve(text: str, host: Interfaces) -> list[str]:
    """Return the addresses that a value resolves to. Raises BadAddress."""
    expanded = expand_templates(text, host).split()
    if not expanded:
        raise BadAddress(f"{text!r} matches no address of this host")
    return list(dict.fromkeys(map(_address, expanded)))


def default_advertise_address(host: Interfaces) -> str:
    """Return the default advertise address: the host's only private address, or loopback if it has none.

    Raises BadAddress if there are several.
    """
    ipv4 = [address.address for address in host_addresses(host) if address.address.version == 4]
    private = [item for item in ipv4 if item.is_private and not item.is_loopback and not item.is_link_local]
    # Carrier-grade NAT addresses (100.64.0.0/10), which overlay networks also use, are only a fallback.
    candidates = list(
        dict.fromkeys(map(str, private or [item for item in ipv4 if in_networks(item, NETWORKS["6598"])]))
    )
    if len(candidates) > 1:
        raise BadAddress(f"this host has several private addresses ({', '.join(candidates)}): choose one")
    return candidates[0] if candidates else "127.0.0.1"


def _address(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text.strip("[]")))
    except ValueError:
        if text == "localhost":
            return "127.0.0.1"
        raise BadAddress(f"{text!r} is not an IP address") from None
