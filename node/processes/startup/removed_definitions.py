"""Finds what files have registered, and no longer define."""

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
    defined = service_ids_in(configuration)
    removed = [id for id, service in local.services.items() if service.owner is Owner.FILE and id not in defined]
    return sorted(removed, key=lambda id: local.services[id].row.proxy is not None)


def removed_checks(local: LocalState, configuration: Definitions) -> list[str]:
    """Return the IDs of checks, except those that go when their service is replaced or removed."""
    services = service_ids_in(configuration)
    defined = check_ids_in(configuration)
    handled = {*services, *removed_services(local, configuration)}
    return [
        id
        for id, check in local.checks.items()
        if check.owner is Owner.FILE and id not in defined
        if check.standalone or check.row.service_id not in handled
    ]


def kept_for_api(
    local: LocalState, service_ids: Collection[str], check_ids: Collection[str], configuration: Definitions
) -> list[str]:
    """Describe which of these the files no longer define, but stay because the API has registered them last."""
    deleted = set(service_ids) - service_ids_in(configuration)
    services = sorted({*deleted, *(id + SIDECAR_SUFFIX for id in deleted)})
    checks = sorted(set(check_ids) - check_ids_in(configuration))
    kept = [id for id in services if id in local.services and local.services[id].owner is Owner.API]
    owned = (local.checks[id] for id in checks if id in local.checks and local.checks[id].owner is Owner.API)
    others = [check.row.check_id for check in owned if check.row.service_id not in kept]
    return [*(f"service {id}" for id in kept), *(f"check {id}" for id in others)]


def service_ids_in(configuration: Definitions) -> set[str]:
    """Return the IDs of all services and sidecars."""
    return {service.service_id() for service in _services_in(configuration)}


def check_ids_in(configuration: Definitions) -> set[str]:
    """Return the IDs of all checks, including those within services and sidecars."""
    separate = {check.check_id() for check in configuration.checks}
    return separate | {check.check_id for service in _services_in(configuration) for check in service.all_checks()}


def _services_in(configuration: Definitions) -> Iterator[ServiceDefinition]:
    for service in configuration.services:
        yield service.definition
        if (sidecar := sidecar_of(service.definition, 0, "")) is not None:
            yield sidecar
