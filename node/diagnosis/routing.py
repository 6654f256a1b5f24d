"""Finds the entries that route one service's calls to another, so that a problem on that path can name them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from node.diagnosis.references import read_command, services_of
from node.mesh.older import Entries
from node.mesh.problems import LISTED_NAMES_MAX, join_names
from raftstate.chain.kinds.service_resolver import SERVICE_RESOLVER
from raftstate.chain.kinds.service_router import SERVICE_ROUTER
from raftstate.chain.kinds.service_splitter import SERVICE_SPLITTER
from raftstate.model.catalog import KIND_INGRESS_GATEWAY

CHAIN_KINDS = (SERVICE_ROUTER.name, SERVICE_SPLITTER.name, SERVICE_RESOLVER.name)
Key = tuple[str, str]
"""The kind and name of an entry."""


class Routing:
    """The routes, routers, splitters and resolvers of a mesh. ``modified``: the ``ModifyIndex`` of each entry."""

    def __init__(self, entries: Entries, modified: Mapping[Key, int]) -> None:
        self._entries, self._modified = entries, modified
        self._routes: dict[str, list[Key]] = {}
        """By gateway."""
        self._destinations: dict[Key, list[str]] = {}
        for (kind, name), entry in entries.items():
            parents = [parent.get("Name", "") for parent in entry.get("Parents") or ()]
            for gateway in [name] if kind == KIND_INGRESS_GATEWAY else dict.fromkeys(parents):
                self._routes.setdefault(gateway, []).append((kind, name))

    def path(self, source: str, upstreams: Iterable[str], service: str) -> list[Key]:
        """Return the entries through which a source's calls reach a service, the last modified first.

        ``upstreams``: the services that the source calls by name. A gateway's routes are always included.
        """
        reachable = self.reachable(source, upstreams)
        if service not in reachable:
            return []
        senders: dict[str, list[Key]] = {}
        for key in (*self._routes.get(source, ()), *(key for name in reachable for key in self._chain(name))):
            for name in self._services(key):
                senders.setdefault(name, []).append(key)
        found, queue = dict.fromkeys(self._chain(service)), [service]
        for name in queue:
            found |= dict.fromkeys(senders.get(name, ()))
            queue += {key[1] for key in senders.get(name, ()) if key[0] in CHAIN_KINDS}.difference(queue)
        return self.by_recency(found)

    def by_recency(self, keys: Iterable[Key]) -> list[Key]:
        """Sort entries, the last modified first."""
        return sorted(set(keys), key=lambda key: (-self._modified.get(key, 0), key))

    def reachable(self, source: str, upstreams: Iterable[str]) -> set[str]:
        """Return the services that a source's calls may reach. A wildcard listener adds ``*``."""
        names = {*upstreams, *(name for key in self._routes.get(source, ()) for name in self._services(key))}
        pending = list(names)
        while pending:
            more = {name for key in self._chain(pending.pop()) for name in self._services(key)} - names
            names |= more
            pending += more
        return names

    def annotate(self, path: Sequence[Key], service: str, text: str, remedy: str) -> tuple[str, str]:
        """Return a problem's text and remedy, annotated with the entries on the path to ``service``.

        An entry that redirects or rewrites the calls may itself be the mistake, so the remedy then starts with it.
        """
        unnamed = [key for key in path if " ".join(key) not in text or self._effect(key, service)]
        if not unnamed:
            return text, remedy
        parts = [" ".join(filter(None, (*key, self._effect(key, service)))) for key in unnamed[:LISTED_NAMES_MAX]]
        if len(path) > 1 and unnamed[0] == path[0] and self._modified:
            parts[0] += " (changed last)"
        if len(unnamed) > LISTED_NAMES_MAX:
            parts.append(f"{len(unnamed) - LISTED_NAMES_MAX} more")
        suspect = next((key for key in path if self._effect(key, service)), None)
        if suspect is not None and read_command(*suspect) not in remedy:
            remedy = f"check that this routing is intended: {read_command(*suspect)}; if so: {remedy}"
        return f"{text.rstrip('.')}. Routing: {'; '.join(parts)}", remedy

    def _effect(self, key: Key, service: str) -> str:
        """Describe what a router, splitter or resolver does to the calls that end at ``service``, if anything."""
        (kind, name), entry = key, self._entries[key]
        if kind not in CHAIN_KINDS:
            return ""
        effects = list(dict.fromkeys(_rewrites(entry)))
        if name != service:
            verb = (
                "redirects" if entry.get("Redirect") else "fails over" if kind == SERVICE_RESOLVER.name else "routes"
            )
            others = [item for item in self._services(key) if item != name]
            effects.insert(0, f"{verb} to {service if service in others else join_names(others or [service])}")
        return join_names(effects) if effects else ""

    def _chain(self, service: str) -> list[Key]:
        return [(kind, service) for kind in CHAIN_KINDS if (kind, service) in self._entries]

    def _services(self, key: Key) -> list[str]:
        if key not in self._destinations:
            entry = self._entries[key]
            listed = (item for listener in entry.get("Listeners") or () for item in listener.get("Services") or ())
            wildcard = ["*"] if any(item.get("Name") == "*" for item in listed) else []
            self._destinations[key] = [*services_of(key[0], entry), *wildcard]
        return self._destinations[key]


def rewrites_requests(entries: Entries, *services: str) -> bool:
    """Whether the router or splitter of one of these services changes the path or the headers of requests."""
    return any(any(_rewrites(entries.get((kind, name), {}))) for kind in CHAIN_KINDS for name in services)


def _rewrites(entry: Mapping[str, Any]) -> Iterator[str]:
    """Describe how a router or splitter changes requests. Header values are omitted, because they may be secret."""
    destinations = [route.get("Destination") or {} for route in entry.get("Routes") or ()]
    for item in (*destinations, *(entry.get("Splits") or ())):
        if prefix := item.get("PrefixRewrite"):
            yield f"rewrites the path to {prefix}"
        if headers := sorted({name for names in (item.get("RequestHeaders") or {}).values() for name in names or ()}):
            yield f"changes the header {join_names(headers)}"
