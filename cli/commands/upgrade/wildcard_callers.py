"""The callers that reach a host only through a wildcard, although the host's own ``Destination`` denies them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected
from node.observability.traffic.decisions import Rules
from node.observability.traffic.wildcard_calls import Wildcards, has_wildcards
from raftstate.model.rows.catalog import KIND_API_GATEWAY, KIND_INGRESS_GATEWAY
from raftstate.model.rows.intention import WILDCARD, Intention
from raftstate.model.values.clusters import cluster_of
from raftstate.model.values.identity import Identity

_KINDS = ("service-defaults", "proxy-defaults", "terminating-gateway")


def wildcard_callers(inventory: Inventory) -> Iterator[Affected]:
    """Yield each caller with the hosts that it can no longer reach through a wildcard."""
    entries = {(kind, name): entry for kind in _KINDS for name, entry in inventory.entries(kind)}
    if not has_wildcards(entries):
        return
    intentions = msgspec.convert(inventory.read(inventory.api.intentions.all()) or [], list[Intention])
    default_allow = inventory.agent["DebugConfig"].get("DefaultIntentionPolicy") == "allow"
    wildcards = Wildcards(Rules(intentions, default_allow, entries))
    affected: set[Affected] = set()
    for name, caller in _callers(inventory, intentions).items():
        for called in wildcards.gateways:
            for owner, host in wildcards.exclusions(called, caller):
                change = f"can no longer reach {host} through {called}, because {owner} does not allow it"
                remedy = f"if it must, run: lictor intentions create {name} {owner}"
                affected.add(Affected("caller", name, change, remedy))
    yield from sorted(affected)


def _callers(inventory: Inventory, intentions: Sequence[Intention]) -> dict[str, Identity]:
    """Return whatever can call, or is named as a source, by its name in commands."""
    services = {proxy.destination_service_name for _, proxy in inventory.sidecars}
    for row in inventory.instances:
        if row.service.kind in (KIND_API_GATEWAY, KIND_INGRESS_GATEWAY):
            services.add(row.service.service)
    callers = {name: Identity(name) for name in services}
    for source in intentions:
        if peer := source.source_peer:
            callers[source.source_reference] = Identity(source.source_name, cluster=cluster_of(peer=peer), peer=peer)
        elif source.source_service:
            callers[source.source_reference] = Identity(source.source_service, source.source_name)
        elif source.source_name != WILDCARD:
            callers[source.source_name] = Identity(source.source_name)
    return callers
