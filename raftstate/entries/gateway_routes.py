"""Which routes are attached to a gateway's listener, and for which hosts. Pure."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from raftstate.entries.kinds.api_gateway import Listener
from raftstate.entries.kinds.http_route import HTTP_ROUTE
from raftstate.entries.kinds.tcp_route import TCP_ROUTE

Entry = Mapping[str, Any]
Listing = Callable[[str], Iterable[tuple[str, Entry]]]
"""Returns the (name, entry) pairs of a kind."""
ROUTES = {"http": HTTP_ROUTE, "http2": HTTP_ROUTE, "grpc": HTTP_ROUTE, "tcp": TCP_ROUTE}
"""The kind of routes that a listener accepts, by its protocol."""
ROUTE_KINDS = frozenset(kind.name for kind in ROUTES.values())


def listing_of(entries: Mapping[tuple[str, str], Entry]) -> Listing:
    """Return a `Listing` over entries that are keyed by kind and name."""
    return lambda kind: ((name, entry) for (entry_kind, name), entry in entries.items() if entry_kind == kind)


class AttachedRoutes:
    """The routes of one gateway. Each is read once, however many listeners it is attached to."""

    def __init__(self, gateway: str, listing: Listing) -> None:
        self._gateway, self._listing = gateway, listing
        self._by_protocol: dict[str, dict[tuple[str, int], dict[str, Any]]] = {}

    def for_listener(self, listener: Listener) -> list[tuple[str, Any]]:
        """Return the routes of a listener with their names, sorted by name."""
        if listener.protocol not in self._by_protocol:
            self._by_protocol[listener.protocol] = self._by_section(listener.protocol)
        sections = self._by_protocol[listener.protocol]
        return sorted(
            {name: item for key in selectors(listener) for name, item in sections.get(key, {}).items()}.items()
        )

    def _by_section(self, protocol: str) -> dict[tuple[str, int], dict[str, Any]]:
        kind = ROUTES[protocol]
        routes: dict[tuple[str, int], dict[str, Any]] = {}
        for name, entry in self._listing(kind.name):
            parents = [item for item in entry.get("Parents") or () if item.get("Name") == self._gateway]
            route = msgspec.convert(entry, kind.schema) if parents else None
            for parent in parents:
                routes.setdefault((parent.get("SectionName", ""), parent.get("Port", 0)), {})[name] = route
        return routes


def selectors(listener: Listener) -> list[tuple[str, int]]:
    """Return the (``SectionName``, ``Port``) pairs by which a route's parent reference can select a listener."""
    return [(name, port) for name in ("", listener.name) for port in (0, listener.port)]


def common_hosts(listener: str, route: Iterable[str]) -> list[str]:
    """Return the hostnames that a listener and a route have in common; ``*`` means all."""
    listener_host = listener or "*"
    names = set(route) or {"*"}
    if listener_host == "*":
        return sorted(names)
    lower = listener_host.lower()
    if lower.startswith("*."):
        narrower = {name for name in names if name.lower().endswith(lower[1:])}
    else:
        narrower = {name for name in names if name.lower() == lower}
    if any(covers(name, listener_host) for name in names - narrower if name[:1] == "*"):
        narrower.add(listener_host)
    return sorted(narrower)


def covers(pattern: str, name: str) -> bool:
    """Whether ``pattern``, such as ``*.example.com``, covers ``name``, which may itself be a wildcard."""
    pattern, name = pattern.lower(), name.lower()
    if pattern == "*" or pattern == name:
        return True
    return pattern.startswith("*.") and name.endswith(pattern[1:])
