"""The callers that reach a host only through a wildcard, although the host's own ``Destination`` denies them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.rules import Affected, values
from node.backend.selection.proxy_settings import mode_of
from proxy.authz import compile_policy
from proxy.authz.wildcard_hosts import WildcardHosts
from raftstate.entries.destination import destination_endpoints
from raftstate.entries.extensions import declared_authz
from raftstate.model.proxy.external import ExternalEndpoint, ExternalService, patterns_of
from raftstate.model.proxy.external_authz import denial_of_all
from raftstate.model.rows.catalog import KIND_API_GATEWAY, KIND_INGRESS_GATEWAY
from raftstate.model.rows.intention import AUDIT, ENFORCE, WILDCARD, Intention
from raftstate.model.values.clusters import cluster_of
from raftstate.model.values.identity import Identity


def wildcard_callers(inventory: Inventory) -> Iterator[Affected]:
    """Yield each caller with the hosts that it can no longer reach through a wildcard."""
    entries = inventory.entries("service-defaults")
    if not any(item.is_wildcard for _, entry in entries for item in destination_endpoints(entry)):
        return
    intentions = msgspec.convert(inventory.read(inventory.api.intentions.all()) or [], list[Intention])
    destinations = _destinations(inventory, intentions)
    default_allow = inventory.agent["DebugConfig"].get("DefaultIntentionPolicy") == "allow"
    callers = _callers(inventory, intentions)
    affected: set[Affected] = set()
    for _, gateway in inventory.entries("terminating-gateway"):
        names = set(values(gateway, "Services.Name"))
        linked = [service for service in destinations if not names.isdisjoint((service.name, WILDCARD))]
        unlinked = tuple(service.as_owner() for service in destinations if names.isdisjoint((service.name, WILDCARD)))
        for called in (service for service in linked if service.has_wildcards):
            served = [*linked, msgspec.structs.replace(called, unlinked_owners=unlinked)]
            hosts = WildcardHosts(served, default_allow=default_allow)
            admitted = _admitted(called, callers, default_allow=default_allow)
            affected.update(_denied(called.name, admitted, _hosts_under(called, destinations), hosts))
    yield from sorted(affected)


def _destinations(inventory: Inventory, intentions: Sequence[Intention]) -> list[ExternalService]:
    """Return the services that have a ``Destination``, as a gateway would get them."""
    proxy_defaults = dict(inventory.entries("proxy-defaults")).get("global")
    by_destination: dict[str, list[Intention]] = {}
    for row in intentions:
        by_destination.setdefault(row.destination_name.lower(), []).append(row)
    services = []
    for name, entry in inventory.entries("service-defaults"):
        if endpoints := destination_endpoints(entry):
            rows = (*by_destination.get(name.lower(), ()), *by_destination.get(WILDCARD, ()))
            mode = mode_of(entry, proxy_defaults)
            if declared_authz("service-defaults", name, entry):
                rows = (denial_of_all(name),)
                mode = ENFORCE
            services.append(
                ExternalService(name, endpoints=endpoints, intentions=rows, mode=mode, has_destination=True)
            )
    return services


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


def _admitted(called: ExternalService, callers: dict[str, Identity], *, default_allow: bool) -> dict[str, Identity]:
    policy = compile_policy(called.intentions, default_allow, port="")
    return {
        name: caller
        for name, caller in callers.items()
        if policy.decide(caller, called.name, "").allowed or (called.mode == AUDIT and not caller.peer)
    }


def _hosts_under(called: ExternalService, destinations: Sequence[ExternalService]) -> set[ExternalEndpoint]:
    wildcards = {patterns_of(item)[0] for item in called.endpoints if item.is_wildcard}
    listed = (item for service in destinations for item in service.endpoints)
    return {item for item in listed if not wildcards.isdisjoint(patterns_of(item)[1:])}


def _denied(
    called: str, callers: dict[str, Identity], listed: set[ExternalEndpoint], hosts: WildcardHosts
) -> Iterator[Affected]:
    for name, caller in callers.items():
        for host in listed:
            if owner := hosts.denying_owner(called, caller, host):
                change = f"can no longer reach {host.host} through {called}, because {owner} does not allow it"
                yield Affected("caller", name, change, f"if it must, run: lictor intentions create {name} {owner}")
