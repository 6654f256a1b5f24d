"""``Destination`` in ``service-defaults``: the address of an external service that is not registered. Pure."""

import re
from collections.abc import Mapping
from typing import Any

import msgspec

from raftstate.model.proxy.external import ExternalEndpoint
from raftstate.model.values.address import is_ip

_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_HOST = re.compile(rf"(?:\*\.)?(?:{_LABEL}\.)*{_LABEL}\.?")
ADDRESSES_MAX = 64


class Destination(msgspec.Struct, frozen=True):
    """IP addresses and hostnames, and the port that they share."""

    addresses: tuple[str, ...]
    port: int

    @property
    def has_multiple_hosts(self) -> bool:
        """Whether it covers a hostname and other hosts, so that a caller may ask for one by name."""
        hosts = [address for address in self.addresses if not is_ip(address)]
        return bool(hosts) and (len(self.addresses) > 1 or hosts[0].startswith("*."))


class BadDestination(ValueError):
    """A destination is invalid; ``field`` names the invalid part."""

    def __init__(self, field: str, text: str) -> None:
        super().__init__(text)
        self.field = field


def destination(entry: Mapping[str, Any] | None) -> Destination | None:
    """Return the destination of a ``service-defaults`` entry, or None. Raises :class:`BadDestination`.

    Keys may use any supported spelling.
    """
    block = entry.get("Destination") if entry else None
    if isinstance(block, list) and len(block) == 1:
        block = block[0]  # HCL's JSON form wraps a block in a list
    if not block:
        return None
    if not isinstance(block, Mapping):
        raise BadDestination("", "expected Addresses and Port")
    fields = {str(key).replace("_", "").lower(): value for key, value in block.items()}
    if unknown := fields.keys() - {"addresses", "port"}:
        raise BadDestination(min(unknown), "unknown field; known: Addresses, Port")
    addresses, port = fields.get("addresses") or (), fields.get("port") or 0
    if not addresses and not port:
        return None
    clean_addresses = tuple(str(item).strip() for item in ([addresses] if isinstance(addresses, str) else addresses))
    if not clean_addresses:
        raise BadDestination("Addresses", "must contain an IP address or hostname, such as db.example.com")
    if len(clean_addresses) > ADDRESSES_MAX:
        raise BadDestination("Addresses", f"has {len(clean_addresses)} items; the maximum is {ADDRESSES_MAX}")
    for number, item in enumerate(clean_addresses):
        if not is_ip(item) and (not _HOST.fullmatch(item) or len(item) > 253 or item.replace(".", "").isdigit()):
            raise BadDestination(
                f"Addresses[{number}]",
                f"{item[:80]!r} is not an IP address or hostname: omit the scheme, port and path",
            )
    try:
        number = int(port)
    except TypeError, ValueError:
        number = 0
    if not 0 < number < 65536:
        raise BadDestination(
            "Port", f"{port!r} is not a valid port: set one from 1 to 65535, which applies to all Addresses"
        )
    return Destination(clean_addresses, number)


def destination_endpoints(entry: Mapping[str, Any] | None) -> tuple[ExternalEndpoint, ...]:
    """Return the addresses in a stored entry's destination, each with its port."""
    found = stored_destination(entry)
    return () if found is None else tuple(ExternalEndpoint(address, found.port) for address in found.addresses)


def stored_destination(entry: Mapping[str, Any] | None) -> Destination | None:
    """Like :func:`destination`, for a stored entry: return None if it is invalid."""
    try:
        return destination(entry)
    except BadDestination:
        return None
