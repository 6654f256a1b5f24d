"""Converts nodes between the two catalogs. Pure."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any

import msgspec
from msgspec.structs import replace

from node.api.desired_state.rows import Row
from node.backend.selection.server_names import SERVER_SERVICE
from node.migration.consul_files import set_fields
from node.migration.importing.rows import NODE
from raftstate.model.rows.catalog import (
    ALL_GATEWAYS,
    KIND_CONNECT_PROXY,
    NODE_WARNING,
    SERF_HEALTH,
    Check,
    Node,
    ServiceInstance,
)
from raftstate.model.rows.migration import CONSUL_HEALTH, COPY_OF_META, LICTOR_HEALTH, WholeNode
from raftstate.state.catalog_rules import catalog_problem

_AGENT_META = "consul-network-segment"
_RESERVED = ("consul-", "lictor-", "external-")


class Origin(Enum):
    """Why a node is in Consul's catalog."""

    AGENT = auto()
    COPY = auto()
    """It stands for a Lictor agent."""
    LEFTOVER = auto()
    """An agent has synchronized while it was leaving, or just before it became a member."""
    EXTERNAL = auto()


def origin_of(whole: WholeNode) -> Origin:
    """Classify a node of Consul's catalog."""
    if whole.status_of(SERF_HEALTH):
        return Origin.AGENT
    if whole.node.id and _AGENT_META in whole.node.meta:
        return Origin.LEFTOVER
    return Origin.COPY if whole.status_of(LICTOR_HEALTH) else Origin.EXTERNAL


def is_server(whole: WholeNode) -> bool:
    """Whether a node is a server of its cluster."""
    return any(service.id == SERVER_SERVICE for service in whole.services)


def shared_servers(ours: Mapping[str, WholeNode], theirs: Mapping[str, WholeNode]) -> set[str]:
    """Return the names that both a Lictor server and a Consul agent have, as after ``lictor migrate start``."""
    return {
        name for name in ours.keys() & theirs.keys() if is_server(ours[name]) and theirs[name].status_of(SERF_HEALTH)
    }


def as_shared(whole: WholeNode) -> WholeNode:
    """Mark the Consul node of one of the `shared_servers`. Its copy needs another name."""
    return replace(whole, node=replace(whole.node, meta={**whole.node.meta, COPY_OF_META: whole.node.node}))


def parse_node(row: Mapping[str, Any], datacenter: str) -> WholeNode:
    """Convert a row of Consul's ``/v1/internal/ui/nodes``. Raises msgspec.ValidationError."""
    fields = set_fields(row)
    node = msgspec.convert({"Address": "", **fields, "Datacenter": datacenter}, Node)
    services = [_parse_service(service, node.node) for service in fields.get("Services", ())]
    return WholeNode(node, tuple(services), msgspec.convert(fields.get("Checks", ()), tuple[Check, ...]))


def _parse_service(fields: dict[str, Any], node: str) -> ServiceInstance:
    proxy = None
    if fields.get("Kind") == KIND_CONNECT_PROXY:  # its upstreams matter only on its own host
        proxy = {key: value for key, value in fields["Proxy"].items() if key != "Upstreams"}
    is_native = bool(fields.get("Connect", {}).get("Native"))
    return msgspec.convert({**fields, "Node": node, "Proxy": proxy, "ConnectNative": is_native}, ServiceInstance)


def copy_for_lictor(whole: WholeNode) -> WholeNode:
    """Return the copy of a Consul node. That of an agent has no ID, so that a Lictor agent can take its name."""
    if origin_of(whole) is Origin.EXTERNAL:
        return whole
    services = [service for service in whole.services if service.id != SERVER_SERVICE]
    checks = [
        replace(check, check_id=_check_id(check, CONSUL_HEALTH), output="", definition={})
        for check in whole.checks
        if check.check_id != LICTOR_HEALTH and check.service_id != SERVER_SERVICE
    ]
    return WholeNode(replace(whole.node, id=""), tuple(services), tuple(checks))


def without_rejected_services(copy: WholeNode) -> tuple[WholeNode, list[str]]:
    """Return a copy without the services that Lictor's catalog would reject, and the reasons.

    A rejected check takes its service with it, which might otherwise look healthy.
    """
    checks: dict[str, list[Check]] = {}
    for check in copy.checks:
        checks.setdefault(check.service_id, []).append(check)
    rejected = {}
    for service in copy.services:
        if problem := catalog_problem((service, *checks.get(service.id, ()))):
            rejected[service.id] = f"service {service.id[:80]} on {copy.node.node}: {problem}"
    services = (service for service in copy.services if service.id not in rejected)
    # The catalog fills in a check's tags, which can be large.
    kept_checks = (replace(check, service_tags=()) for check in copy.checks if check.service_id not in rejected)
    return WholeNode(copy.node, tuple(services), tuple(kept_checks)), list(rejected.values())


def copy_for_consul(whole: WholeNode) -> Row:
    """Return the copy of a Lictor agent's node. Applied to that copy, it returns the same row."""
    services = {service.id: _service_fields(service) for service in whole.services if _is_copied(service)}
    checks = [
        _check_fields(check)
        for check in whole.checks
        if not check.check_id.startswith(NODE_WARNING) and check.service_id in ("", *services)
    ]
    fields = {
        "Address": whole.node.address,
        "TaggedAddresses": whole.node.tagged_addresses,
        "Meta": {key: value for key, value in whole.node.meta.items() if not key.startswith(_RESERVED)},
        "Services": services,
        "Checks": {check["CheckID"]: check for check in checks},
    }
    return Row(NODE, whole.node.node, fields)


def incomplete_copies(ours: Mapping[str, WholeNode], theirs: Mapping[str, WholeNode]) -> tuple[str, ...]:
    """Return the names of Lictor's nodes whose copy in Consul lacks a service."""

    def service_ids(whole: WholeNode) -> set[str]:
        return {service.id for service in whole.services if _is_copied(service)}

    copies = {name: whole for name, whole in theirs.items() if name in ours and origin_of(whole) is Origin.COPY}
    return tuple(name for name, copy in copies.items() if service_ids(ours[name]) - service_ids(copy))


def _is_copied(service: ServiceInstance) -> bool:
    return service.id != SERVER_SERVICE and service.kind not in ALL_GATEWAYS


def _check_id(check: Check, liveness_id: str) -> str:
    """Rename ``serfHealth``, which each side's leader would manage as its own."""
    return liveness_id if check.check_id == SERF_HEALTH else check.check_id


def _check_fields(check: Check) -> dict[str, str]:
    check_id = _check_id(check, LICTOR_HEALTH)
    return {"CheckID": check_id, "Name": check.name, "Status": check.status, "ServiceID": check.service_id}


def _service_fields(service: ServiceInstance) -> dict[str, Any]:
    fields: dict[str, Any] = {
        "ID": service.id,
        "Service": service.service,
        "Kind": service.kind,
        "Tags": [tag for tag in service.tags if tag],
        "Address": service.address,
        "Port": service.port,
        "Meta": service.meta,
        "TaggedAddresses": {tag: item for tag, item in service.tagged_addresses.items() if tag != "consul-virtual"},
        "Weights": msgspec.to_builtins(service.weights),
        "Connect": {"Native": service.connect_native},
    }
    if service.kind == KIND_CONNECT_PROXY and service.proxy is not None:
        fields["Proxy"] = {
            "DestinationServiceName": service.proxy.destination_service_name,
            "DestinationServiceID": service.proxy.destination_service_id,
        }
    return fields
