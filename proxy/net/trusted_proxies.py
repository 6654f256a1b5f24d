"""Trusted load balancers in front of a gateway, which report the client's address in ``X-Forwarded-For``.

Each proxy appends the address from which it received the request, so only entries appended by a trusted proxy are
reliable. The list is read from the end, up to the first address that is not a trusted proxy.

Source: RFC 7239, section 5.2.
"""

import ipaddress
from collections.abc import Sequence

from raftstate.model.values.address import partition_address

_CACHE_MAX = 4096


def normalize_address(text: str) -> str:
    """Normalize an address as proxies write it (optionally with a port, or IPv4-mapped); empty if invalid."""
    host, _ = partition_address(text.strip().strip('"'))
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return ""
    return str(getattr(address, "ipv4_mapped", None) or address)


class TrustedProxies:
    """The addresses that are trusted to report client addresses."""

    def __init__(self, networks: Sequence[str] = ()) -> None:
        """``networks``: addresses and networks that are already validated."""
        self._networks = [ipaddress.ip_network(network, strict=False) for network in networks]
        self._cache: dict[str, bool] = {}

    def __contains__(self, address: str) -> bool:
        if not self._networks:
            return False
        trusted = self._cache.get(address)
        if trusted is None:
            trusted = self._find(address)
            if len(self._cache) < _CACHE_MAX:
                self._cache[address] = trusted
        return trusted

    def _find(self, address: str) -> bool:
        normalized = normalize_address(address)
        if not normalized:
            return False
        ip = ipaddress.ip_address(normalized)
        return any(ip in network for network in self._networks if network.version == ip.version)

    def client(self, forwarded_for: Sequence[bytes], peer: str) -> str:
        """Return the address of the client on whose behalf ``peer``, a trusted proxy, sent a request.

        ``forwarded_for`` has the ``X-Forwarded-For`` values in order. If they name no other client, the result is the
        peer's address.
        """
        client = peer
        for text in reversed(b",".join(forwarded_for).decode("latin-1").split(",")):
            address = normalize_address(text)
            if not address:
                break
            client = address
            if address not in self:
                break
        return client
