"""Finds the ingress gateways that route to a service, according to the configuration entries."""

import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from msgspec.structs import replace

from node.backend.interface import ReadMode, Reads
from node.backend.new_defaults import as_looked_up
from node.backend.service_rules import entry_rows
from raftstate.entries.certificate_status import CertificateStatus, certificate_statuses
from raftstate.entries.gateway_status import Entries, services_behind
from raftstate.entries.ingress import INGRESS, wildcard_ports
from raftstate.entries.ingress_paths import IngressPath, gateways, ingress_paths
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.model.proxy.plan import Plan
from raftstate.model.rows.acme import AcmeCertificate
from raftstate.model.rows.catalog import GATEWAYS, SIDECAR_SUFFIX, InstanceHealth
from raftstate.model.rows.registration_limits import is_mesh_name
from raftstate.model.values.listener_name import is_listener, listener_service
from raftstate.model.values.name_case import name_key


async def entries_of(backend: Reads, mode: ReadMode = "default", services: Iterable[str] | None = None) -> Entries:
    """Return the entries that the backend can read. With ``services``, it may omit unrelated ones."""
    return (await entries_with_indexes(backend, mode, services))[0]


async def entries_with_indexes(
    backend: Reads, mode: ReadMode = "default", services: Iterable[str] | None = None
) -> tuple[Entries, dict[tuple[str, str], int]]:
    """Return the same entries, and the ``ModifyIndex`` of each."""
    rows: list[dict[str, Any]] = (await entry_rows(backend, services, mode)).value
    metadata_keys = ("Kind", "Name", "CreateIndex", "ModifyIndex")
    entries = {(row["Kind"], row["Name"]): {key: row[key] for key in row if key not in metadata_keys} for row in rows}
    indexes = {(row["Kind"], row["Name"]): row.get("ModifyIndex", 0) for row in rows}
    return await as_looked_up(backend, entries), indexes


async def entries_for_ingress(backend: Reads, service: str) -> Entries:
    """Return the entries that `ingress_routes_to` needs. An ingress gateway may route to any service."""
    entries = await entries_of(backend, services=[service])
    return await entries_of(backend) if gateways(entries) else entries


async def gateways_to(
    backend: Reads, datacenter: str, service: str, entries: Entries, kinds: tuple[str, ...] = GATEWAYS
) -> dict[str, list[int]]:
    """Return the ports of the listeners that route to a service, by gateway."""
    found = {}
    for name in sorted({name for kind, name in entries if kind in kinds}):
        behind = services_behind(name, entries, await wildcard_destinations(backend, datacenter, name, entries))
        ports = {listener.port for destination, listener, _ in behind if name_key(destination) == name_key(service)}
        if ports:
            found[name] = sorted(ports)
    return found


def at_listeners(rows: Iterable[InstanceHealth], ports: Sequence[int]) -> Iterator[InstanceHealth]:
    """Yield a gateway's instances. One that is registered without a port appears at each of these ports."""
    for row in rows:
        if row.service.port:
            yield row
        else:
            yield from (replace(row, service=replace(row.service, port=port)) for port in ports)


async def certificate_statuses_of(backend: Reads, entries: Entries) -> list[CertificateStatus]:
    """Return the status of the certificates that the servers order through ACME."""
    if not any(kind == ACME_CERTIFICATE.name for kind, _ in entries):
        return []  # the servers may not even support the query
    rows = (await backend.query("public_certificates.list", {})).decode(list[AcmeCertificate])
    return list(certificate_statuses(entries, rows, time.time()))


async def wildcard_destinations(backend: Reads, datacenter: str, gateway: str, entries: Entries) -> list[str]:
    """Return the services that a gateway routes to through ``*``, according to its plans."""
    entry = entries.get((INGRESS, gateway))
    services: set[str] = set()
    for port in wildcard_ports(entry) if entry is not None else ():
        params = {"service": listener_service(gateway, str(port)), "datacenter": datacenter}
        plan = (await backend.query("discovery.chain", params)).decode(Plan)
        services |= {target.service for target in plan.targets.values() if not is_listener(target.service)}
    return sorted(services)


async def _wildcard_candidates(backend: Reads, datacenter: str, entries: Entries) -> list[str]:
    """Return the services that the ``*`` of an ingress listener can match: those that have a sidecar."""
    names = set((await backend.query("catalog.services", {}, mode="stale")).value)
    candidates = {name for name in names if name + SIDECAR_SUFFIX in names and is_mesh_name(name)}
    for gateway in gateways(entries):  # a sidecar may be registered under any name
        candidates.update(await wildcard_destinations(backend, datacenter, gateway, entries))
    return sorted(candidates & names)


async def ingress_routes_to(backend: Reads, datacenter: str, service: str, entries: Entries) -> list[IngressPath]:
    """Return the ingress routes to a service, including indirect ones through a router, splitter or resolver."""
    if not gateways(entries):
        return []
    names = await _wildcard_candidates(backend, datacenter, entries)
    backends = {item for gateway in gateways(entries) for item, _, _ in services_behind(gateway, entries, names)}
    route_backends = {service}
    for name in backends - route_backends:
        params = {"service": name, "datacenter": datacenter}
        plan = (await backend.query("discovery.chain", params)).decode(Plan)
        if any(target.service == service for target in plan.targets.values()):
            route_backends.add(name)
    return list(ingress_paths(entries, lambda: names, route_backends))
