"""Which services are exported to which peers, according to the ``exported-services`` entry.

Service names are compared without regard to case, as in the catalog.
"""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from raftstate.entries.compiler import RESOLVER, ROUTER, SPLITTER, Lookup, compile_plan
from raftstate.entries.kinds.exported_services import EXPORTED_SERVICES, NAME, WILDCARD
from raftstate.entries.schema import BadEntry
from raftstate.model.proxy.plan import ResolverNode, Split, SplitterNode
from raftstate.model.rows.catalog import KIND_TYPICAL
from raftstate.model.rows.peering import ROUTING_FIELD, ExportedSplit, ExportedTarget
from raftstate.model.values.name_case import name_key
from raftstate.state.changes import WatchKey
from raftstate.state.peerings import PEERINGS, Peerings
from raftstate.state.result import ReadResult
from raftstate.state.store import Store

EXPORT_KEYS: tuple[WatchKey, ...] = (("config", EXPORTED_SERVICES.name, NAME), PEERINGS)
"""The watch keys of the entry and the peerings."""
NAMES_KEY = ("services",)
"""The watch key of the names that the wildcard stands for."""
SERVERS_SERVICE = "consul"


def _exports(store: Store, *, only_routed: bool = False) -> Iterator[tuple[str, list[dict[str, Any]]]]:
    row = store.config_entries.rows.get((EXPORTED_SERVICES.name, NAME))
    for export in (row.entry.get("Services") or ()) if row is not None else ():
        if export.get(ROUTING_FIELD) or not only_routed:
            yield export["Name"], export["Consumers"]


def _matches_wildcard(store: Store, service: str) -> bool:
    """Whether ``*`` exports a service. It leaves out the servers, proxies and gateways."""
    services = store.services
    rows = (row for name in services.spellings.of(service) for row in services.by_name.get(name, {}).values())
    return name_key(service) != SERVERS_SERVICE and all(row.kind == KIND_TYPICAL for row in rows)


def _consumers(store: Store, service: str) -> set[str]:
    names = (name_key(service), WILDCARD) if _matches_wildcard(store, service) else (name_key(service),)
    return {item["Peer"] for name, consumers in _exports(store) if name_key(name) in names for item in consumers}


def _is_established(store: Store, peer: str) -> bool:
    row = store.of(Peerings).rows.get(peer)
    return row is not None and row.is_established


def peers_of(store: Store, service: str) -> list[str]:
    """Return the established peers to which a service is exported, sorted."""
    return sorted(peer for peer in _consumers(store, service) if _is_established(store, peer))


def is_exported(store: Store, service: str, peer: str) -> bool:
    """Whether a peer is established, and the service is exported to it."""
    return _is_established(store, peer) and peer in _consumers(store, service)


def _resolved(store: Store, *, only_routed: bool = False) -> dict[str, set[str]]:
    """Return the consumers of each service, with the wildcard replaced by the registered services."""
    spellings: dict[str, str] = {}
    resolved: dict[str, set[str]] = {}
    for name, consumers in _exports(store, only_routed=only_routed):
        if name == WILDCARD:
            services = [service for service in sorted(store.services.by_name) if _matches_wildcard(store, service)]
        else:
            services = [name]
        for service in services:
            peers = resolved.setdefault(spellings.setdefault(name_key(service), service), set())
            peers.update(item["Peer"] for item in consumers)
    return resolved


def exported_to(store: Store, peer: str, *, only_routed: bool = False) -> list[str]:
    """Return the services that are exported to an established peer, sorted.

    ``only_routed``: only those whose resolver and splitter apply to the peer's calls.
    """
    if not _is_established(store, peer):
        return []
    return sorted(service for service, peers in _resolved(store, only_routed=only_routed).items() if peer in peers)


def applies_routing(entry: Mapping[str, Any], service: str, peer: str) -> bool:
    """Whether an ``exported-services`` entry applies an exported service's resolver and splitter to a peer."""
    return any(
        export.get(ROUTING_FIELD)
        and name_key(export["Name"]) in (name_key(service), WILDCARD)
        and item["Peer"] == peer
        for export in entry.get("Services") or ()
        for item in export["Consumers"]
    )


def exported_splits(
    service: str, lookup: Lookup, datacenter: str, exported: Collection[str]
) -> tuple[ExportedSplit, ...]:
    """Return where a service's resolver and splitter send a peer's calls; nothing if it has neither.

    The peer can call only the ``exported`` services of this cluster, given in lower case. Other targets are left out.
    """
    if lookup(RESOLVER, service) is None and lookup(SPLITTER, service) is None:
        return ()
    nowhere = (ExportedSplit(100.0),)
    try:
        plan = compile_plan(service, lambda kind, name: None if kind == ROUTER else lookup(kind, name), datacenter)
    except BadEntry:
        return nowhere
    start, splits = plan.nodes[plan.start], []
    for split in start.splits if isinstance(start, SplitterNode) else (Split(100.0, plan.start),):
        node = plan.nodes[split.next_node]
        assert isinstance(node, ResolverNode)
        targets = tuple(
            ExportedTarget(target.service, target.subset, target.filter, target.only_passing)
            for target in map(plan.targets.__getitem__, (node.target, *node.failover))
            if not target.cluster and name_key(target.service) in exported
        )
        if targets:
            splits.append(ExportedSplit(split.weight, targets))
    return tuple(splits) or nowhere


def consumers(store: Store, service: str) -> ReadResult:
    """The established peers to which a service is exported."""
    has_wildcard = any(name == WILDCARD for name, _ in _exports(store))
    return store.result(peers_of(store, service), *EXPORT_KEYS, *([NAMES_KEY] if has_wildcard else []))


def list_all(store: Store) -> ReadResult:
    """The exported services with their consumers, established or not, as ``/v1/exported-services`` returns them."""
    rows = [
        {"Service": service, "Consumers": {"Peers": sorted(peers)}}
        for service, peers in sorted(_resolved(store).items())
    ]
    return store.result(rows, *EXPORT_KEYS, NAMES_KEY)
