"""Finds what files have registered, and no longer define."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from node.agent.local import LocalState, Owner
from node.config.consul.agent import Definitions
from node.config.definitions.services_and_checks import ServiceDefinition, sidecar_of
from raftstate.model.rows.catalog import SIDECAR_SUFFIX


def claim_for_files(local: LocalState, service_ids: Collection[str], check_ids: Collection[str]) -> None:
    """Releases up to 0.12.0 saved no owners, but only the IDs in the configuration. Give those to the files."""
    for service_id in service_ids:
        service = local.services.get(service_id)
        if service is None or service.owner is not Owner.NONE:
            continue
        service.owner = Owner.FILE
        for check in local.checks_of(service_id):
            if not check.standalone and check.owner is Owner.NONE:
                check.owner = Owner.FILE
        sidecar = local.services.get(service_id + SIDECAR_SUFFIX)
        if sidecar is not None and sidecar.owner is Owner.NONE and sidecar_of(service.definition, 0, ""):
            sidecar.owner = Owner.FILE
    for check_id in check_ids:
        if (separate := local.checks.get(check_id)) is not None and separate.owner is Owner.NONE:
            separate.owner = Owner.FILE


def removed_services(local: LocalState, configuration: Definitions) -> list[str]:
    """Return the IDs of services and sidecars. A sidecar comes after the services, since it goes with its own."""
    defined = {service.service_id() for service in _services_in(configuration)}
    removed = [id for id, service in local.services.items() if service.owner is Owner.FILE and id not in defined]
    return sorted(removed, key=lambda id: local.services[id].row.proxy is not None)


def removed_checks(local: LocalState, configuration: Definitions) -> list[str]:
    """Return the IDs of checks, except those that go when their service is replaced or removed."""
    services = {service.service_id(): service for service in _services_in(configuration)}
    defined = {check.check_id() for check in configuration.checks}
    defined |= {check.check_id for service in services.values() for check in service.all_checks()}
    handled = {*services, *removed_services(local, configuration)}
    return [
        id
        for id, check in local.checks.items()
        if check.owner is Owner.FILE and id not in defined
        if check.standalone or check.row.service_id not in handled
    ]


def _services_in(configuration: Definitions) -> Iterator[ServiceDefinition]:
    for service in configuration.services:
        yield service.definition
        if (sidecar := sidecar_of(service.definition, 0, "")) is not None:
            yield sidecar
