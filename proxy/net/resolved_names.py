"""The hostnames behind an app's outbound connections: from DNS responses, the TLS SNI or the Host header. Pure.

If an address has no name or several, the SNI or ``Host`` decides. Without either, the sidecar resolves the
``Destination`` hostnames on that port itself, repeatedly for those whose addresses rotate. Such lookups only route a
connection, and never name it in the counts.

The sidecar waits 250 ms for an SNI or ``Host``, which delays a connection by IP address whose client sends nothing.
"""

import re
import socket
from collections.abc import Iterable

from proxy.net.hello import BadClientHello, server_name
from raftstate.model.proxy.transparent import alias_address, is_virtual

ADDRESSES_MAX, NAMES_PER_ADDRESS_MAX = 10_000, 4
_HOSTNAME = re.compile(r"(?=.{1,253}$)(?:[a-z0-9_-]{1,63}\.)*[a-z0-9_-]*[a-z_][a-z0-9_-]*")
_REQUEST_LINE = re.compile(rb"[A-Z]{3,16} \S+ HTTP/1\.[01]\r\n")
_HOST_HEADER = re.compile(rb"\r\nhost:[ \t]*([^\s:]{1,254})[:\s]", re.IGNORECASE)


class ResolvedNames:
    """The names that were last resolved to each packed address. The least recently resolved ones are evicted."""

    def __init__(self) -> None:
        self.by_address: dict[bytes, tuple[str, ...]] = {}
        """The latest name is first."""
        self._latest: dict[tuple[str, int], tuple[bytes, ...]] = {}
        """By name and address length: the addresses that the name was last resolved to."""

    def add(self, name: str, addresses: Iterable[bytes]) -> dict[bytes, tuple[str, ...]]:
        """Record a DNS response, and return its entries if it is news. For an alias, ``name`` is its upstream."""
        entries = {
            address: tuple(dict.fromkeys((name, *self.by_address.get(address, ()))))[:NAMES_PER_ADDRESS_MAX]
            for address in addresses
            if is_hostname(name) or _is_alias(address, name)
        }
        before = {item for size in set(map(len, entries)) for item in self._latest.get((name, size), ())}
        is_news = before != entries.keys() or any(self.by_address.get(key) != value for key, value in entries.items())
        self.update(entries)
        return entries if is_news else {}

    def update(self, entries: dict[bytes, tuple[str, ...]]) -> None:
        """Store entries that :meth:`add` has returned, possibly in another process."""
        by_address = self.by_address
        latest: dict[tuple[str, int], list[bytes]] = {}
        for address, names in entries.items():
            by_address.pop(address, None)
            by_address[address] = names
            for name in names[:1]:
                latest.setdefault((name, len(address)), []).append(address)
        for key, addresses in latest.items():
            self._latest.pop(key, None)
            self._latest[key] = tuple(addresses)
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

    def others(self, address: bytes) -> list[bytes]:
        """Return the other addresses that a host was last resolved to, if they have the same names."""
        names = self.by_address.get(address, ())
        found = [other for size in (4, 16) for other in self._latest.get((names[0], size), ())] if names else []
        return [other for other in found if other != address and set(self.by_address.get(other, ())) == set(names)]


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
