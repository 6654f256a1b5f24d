"""The hostnames behind an app's outbound connections: from DNS responses, the TLS SNI or the Host header. Pure."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable

from proxy.net.hello import BadClientHello, server_name
from raftstate.model.transparent import alias_address, is_virtual

ADDRESSES_MAX, NAMES_PER_ADDRESS_MAX = 10_000, 4
_HOSTNAME = re.compile(r"(?=.{1,253}$)(?:[a-z0-9_-]{1,63}\.)*[a-z0-9_-]*[a-z_][a-z0-9_-]*")
_REQUEST_LINE = re.compile(rb"[A-Z]{3,16} \S+ HTTP/1\.[01]\r\n")
_HOST_HEADER = re.compile(rb"\r\nhost:[ \t]*([^\s:]{1,254})[:\s]", re.IGNORECASE)


class ResolvedNames:
    """The names that were last resolved to each packed address. The least recently resolved ones are evicted."""

    def __init__(self) -> None:
        self.by_address: dict[bytes, tuple[str, ...]] = {}
        """The latest name is first."""
        self._latest: dict[tuple[str, int], bytes] = {}
        """By name and address length: an address that the name was last resolved to."""

    def add(self, name: str, addresses: Iterable[bytes]) -> dict[bytes, tuple[str, ...]]:
        """Record a DNS response, and return the entries that have changed. For an alias, ``name`` is its upstream."""
        changed = {}
        for address in addresses:
            if not is_hostname(name) and not _is_alias(address, name):
                continue
            names = self.by_address.get(address, ())
            if names[:1] != (name,):
                names = changed[address] = tuple(dict.fromkeys((name, *names)))[:NAMES_PER_ADDRESS_MAX]
            self.update({address: names})
        return changed

    def update(self, entries: dict[bytes, tuple[str, ...]]) -> None:
        """Store entries that :meth:`add` has returned, possibly in another process."""
        by_address = self.by_address
        for address, names in entries.items():
            by_address.pop(address, None)
            by_address[address] = names
            for name in names[:1]:
                self._latest.pop((name, len(address)), None)
                self._latest[name, len(address)] = address
        while len(by_address) > ADDRESSES_MAX:
            del by_address[next(iter(by_address))]
        while len(self._latest) > ADDRESSES_MAX:
            del self._latest[next(iter(self._latest))]

    def upstream_of(self, address: bytes, upstreams: Iterable[str]) -> str | None:
        """Return the one upstream whose alias an address is.

        ``upstreams`` are those in use, whose aliases the app may have resolved before the sidecar was reloaded.
        """
        if not is_virtual(address):
            return None
        found = [name for name in self.by_address.get(address, ()) if _is_alias(address, name)]
        found = found or [name for name in upstreams if _is_alias(address, name)]
        if len(found) != 1:
            return None
        self.add(found[0], [address])
        return found[0]

    def in_other_family(self, address: bytes) -> bytes | None:
        """Return an IPv6 address of the host at an IPv4 address, or the reverse, if both have the same names."""
        names = self.by_address.get(address, ())
        other = self._latest.get((names[0], 16 if len(address) == 4 else 4)) if names else None
        return other if other is not None and set(self.by_address.get(other, ())) == set(names) else None


def _is_alias(address: bytes, upstream: str) -> bool:
    return socket.inet_aton(alias_address(upstream)) == address


def is_hostname(text: str) -> bool:
    """Whether a text is a hostname in lower case, and not an IP address."""
    return _HOSTNAME.fullmatch(text) is not None


def requested_host(data: bytes) -> str | None:
    """Return the SNI or ``Host`` in a connection's first bytes; empty if there is none, None if more are needed."""
    try:
        host = server_name(data)
    except BadClientHello:
        if not _REQUEST_LINE.match(data):
            return ""
        head, end, _ = data.partition(b"\r\n\r\n")
        header = _HOST_HEADER.search(head + end)
        host = header[1].decode("ascii", "replace").lower().rstrip(".") if header else "" if end else None
    return host if host is None or is_hostname(host) else ""
