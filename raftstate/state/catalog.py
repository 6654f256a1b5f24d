"""Catalog commands: registrations and deregistrations.

Source: Consul's ``/v1/catalog/register`` and ``deregister``. A write that changes nothing leaves all indexes
unchanged and wakes no watcher. To *touch* a watch key is to mark it as changed, which wakes its watchers.
"""

from collections.abc import Iterable

import msgspec

from raftstate.model.rows.catalog import (
    CRITICAL,
    KIND_TYPICAL,
    SERF_HEALTH,
    STREAM_CHECK,
    Check,
    Node,
    ServiceInstance,
    is_awaited,
    same_except_version,
)
from raftstate.model.rows.migration import CONSUL_HEALTH
from raftstate.state import sessions
from raftstate.state.catalog_rules import require_check, require_node, validated_service
from raftstate.state.catalog_tables import INSTANCE_LIST, destination_of
from raftstate.state.commands import (
    CatalogRegister,
    DeregisterCheck,
    DeregisterNode,
    DeregisterService,
    RegisterCheck,
    RegisterNode,
    RegisterService,
)
from raftstate.state.kubernetes.tables import forget_node
from raftstate.state.levels import rules_of
from raftstate.state.migration_tables import migration_of
from raftstate.state.recent import RemovedProxy
from raftstate.state.refusal import CONFLICT, INVALID, UNKNOWN_NODE, UNKNOWN_SERVICE, Refused
from raftstate.state.step import Step, equal_except_indexes
from raftstate.state.store import Store
from raftstate.state.stored_names import with_stored_nodes
from raftstate.state.table import in_order


def register_node(step: Step, command: RegisterNode) -> bool:
    """Register or update a node."""
    put_node(step, command.node)
    return True


def register_service(step: Step, command: RegisterService) -> bool:
    """Register or update an instance."""
    put_service(step, command.service)
    return True


def register_check(step: Step, command: RegisterCheck) -> bool:
    """Register or update a check."""
    put_check(step, command.check)
    return True


def catalog_register(step: Step, command: CatalogRegister) -> bool:
    """Register a node with an instance and checks, atomically."""
    command = with_stored_nodes(step.store, command)
    node = command.node
    if not (command.skip_node_update and node.node in step.store.nodes.rows):
        if command.external:
            _release_node_id(step, node)
        needs_address = not (command.external and command.skip_node_update)
        put_node(step, node, needs_address=needs_address, external=command.external)
    if command.service is not None:
        service = command.service
        if service.node != node.node:
            service = msgspec.structs.replace(service, node=node.node)
        put_service(step, service)
    for check in command.checks:
        if check.node != node.node:
            if check.node:
                raise Refused(INVALID, f"check {check.check_id!r} is for node {check.node!r}, not {node.node!r}")
            check = msgspec.structs.replace(check, node=node.node)
        put_check(step, check)
    return True


def deregister_node(step: Step, command: DeregisterNode) -> bool:
    """Remove a node, its instances and checks; its sessions end."""
    exists = command.node in step.store.nodes.rows
    if exists:
        remove_node(step, command.node)
    return exists


def deregister_service(step: Step, command: DeregisterService) -> bool:
    """Remove an instance and its checks."""
    service = step.store.services.rows.get((command.node, command.service_id))
    if service is not None:
        remove_service(step, service)
    return service is not None


def deregister_check(step: Step, command: DeregisterCheck) -> bool:
    """Remove a check."""
    check = step.store.checks.rows.get((command.node, command.check_id))
    if check is not None:
        remove_check(step, check)
    return check is not None


def _release_node_id(step: Step, node: Node) -> None:
    """If an external node has this ID under another name, remove it. The registration then acts as a rename."""
    owner = step.store.nodes.name_by_id.get(node.id) if node.id else None
    if owner is not None and owner != node.node and (owner, SERF_HEALTH) not in step.store.checks.rows:
        remove_node(step, owner)


def put_node(step: Step, node: Node, *, needs_address: bool = True, external: bool = False) -> None:
    """Store a node; its name and its ID must not belong to another node. ``external``: no agent is writing it."""
    nodes = step.store.nodes
    old = nodes.rows.get(node.node)
    if old is not None and equal_except_indexes(node, old):
        return  # already validated; most instance registrations repeat their node unchanged
    require_node(node, needs_address=needs_address)
    if node.id and (owner := nodes.name_by_id.get(node.id, node.node)) != node.node:
        raise Refused(
            CONFLICT,
            f"Node ID {node.id!r} is in use by node {owner!r} and cannot be taken by {node.node!r}: "
            f"deregister {owner!r} first, or give this node an id of its own",
        )
    if old is not None and old.id and node.id != old.id:
        if not node.id:
            node = msgspec.structs.replace(node, id=old.id)
        elif _is_reserved(step, node.node, external=external):
            raise Refused(
                CONFLICT,
                f"Node name {node.node} is reserved by node {old.id} with name {old.node} ({old.address}): "
                "rename this node, or deregister the other or let it fail first",
            )
    row = step.stamp(node, old)
    if row is None:
        return
    if old is not None and same_except_version(row, old) and rules_of(step.store).hides_agent_version:
        row = msgspec.structs.replace(row, modify_index=old.modify_index)
    nodes.put(row.node, row)
    step.touch("nodes")
    step.touch("node", row.node)
    for service in step.store.services.by_node.get(row.node, {}).values():
        step.touch("service", service.service)
        if destination := destination_of(service):
            step.touch("connect", destination)
    if old is not None and row.meta != old.meta and rules_of(step.store).touches_all_listings:
        for check in in_order(step.store.checks.by_node.get(row.node, {})):
            touch_check(step, check)  # lists of checks can be filtered by node metadata


def _is_reserved(step: Step, node: str, *, external: bool) -> bool:
    """Whether a node keeps its name from one with another ID. As in Consul, a live agent does."""
    check = step.store.checks.rows.get((node, SERF_HEALTH))
    if check is None:
        return not external or not rules_of(step.store).external_node_can_be_replaced
    if is_awaited(check) and rules_of(step.store).restore_awaits_agents:
        return False
    return check.status != CRITICAL


def put_service(step: Step, service: ServiceInstance) -> None:
    """Store an instance on a node that is registered."""
    store = step.store
    rules = rules_of(store)
    service = validated_service(service, rules)
    if service.node not in store.nodes.rows:
        raise Refused(UNKNOWN_NODE, f"Missing node registration of {service.node!r}: register the node first")
    key = (service.node, service.id)
    old = store.services.rows.get(key)
    row = step.stamp(service, old)
    if row is None:
        return
    names = (row.service,) if old is None else (row.service, old.service)
    if old is None:
        listing_unchanged = _is_listed(step, row)
        store.services.put(key, row)
    else:
        before = _listed_tags(step, names)
        store.services.put(key, row)
        listing_unchanged = _listed_tags(step, names) == before
        touch_service(step, old)
    touch_service(step, row)
    step.touch("node", row.node)
    if not listing_unchanged:
        _touch_listing(step, names)
    is_relabelled = old is None or (old.service, old.tags) != (row.service, row.tags)
    if is_relabelled or rules.touches_all_listings:
        step.touch(INSTANCE_LIST)
    if is_relabelled and key in store.checks.by_instance:
        for check in [*store.checks.by_instance[key].values()]:
            put_check(step, check)


def _touch_listing(step: Step, names: Iterable[str]) -> None:
    step.touch("services")
    for name in names:
        step.store.recent.names.record(("services", name))


def _listed_tags(step: Step, names: Iterable[str]) -> list[frozenset[str] | None]:
    """Return the tags that `catalog.services` lists for each service, or None if the service has no instances."""
    services = step.store.services
    return [frozenset(services.tags.get(name, ())) if name in services.by_name else None for name in names]


def _is_listed(step: Step, row: ServiceInstance) -> bool:
    """Whether `catalog.services` already lists this instance's service name and tags."""
    services = step.store.services
    exists = row.service in services.by_name
    return exists and (not row.tags or services.tags.get(row.service, {}).keys() >= set(row.tags))


def touch_service(step: Step, row: ServiceInstance) -> None:
    """Touch the watch keys of an instance. Call this after updating the tables."""
    services = step.store.services
    step.mark(row.service in services.by_name, "service", row.service)
    if row.service not in services.by_name:
        step.touch_deleted("health", row.service)
    if destination := destination_of(row):
        step.mark(destination in services.by_destination, "connect", destination)
        if destination not in services.by_destination:
            step.touch_deleted("connect-health", destination)
    if row.kind == KIND_TYPICAL and row.port:
        step.mark(row.port in services.by_port, "port", str(row.port))


def put_check(step: Step, check: Check) -> None:
    """Store a node or instance check, and touch the instances whose health it affects."""
    store = step.store
    require_check(check)
    if check.node not in store.nodes.rows:
        raise Refused(UNKNOWN_NODE, f"Missing node registration of {check.node!r}: register the node first")
    name: str = ""
    tags: tuple[str, ...] = ()
    if check.service_id:
        service = store.services.rows.get((check.node, check.service_id))
        if service is None:
            raise Refused(
                UNKNOWN_SERVICE,
                f"Missing service registration: no service {check.service_id!r} on node {check.node!r}",
            )
        name, tags = service.service, service.tags
    if (check.service_name, check.service_tags) != (name, tags):
        check = msgspec.structs.replace(check, service_name=name, service_tags=tags)
    key = (check.node, check.check_id)
    old = store.checks.rows.get(key)
    row = step.stamp(check, old)
    if row is not None:
        store.checks.put(key, row)
        if old is not None and (old.service_id, old.service_name, old.status) != (
            row.service_id,
            row.service_name,
            row.status,
        ):
            touch_check(step, old)
        touch_check(step, row)
    if check.status == CRITICAL:
        sessions.invalidate_by_check(step, check.node, check.check_id)
    if old is None and check.check_id == SERF_HEALTH and migration_of(store) is not None:
        deregister_check(step, DeregisterCheck(check.node, CONSUL_HEALTH))  # an agent replaces the copy of its host


def touch_check(step: Step, row: Check) -> None:
    """Touch the watch keys of a check and of the instances whose health it affects."""
    store = step.store
    step.touch("checks")
    step.touch("check-state", row.status)
    step.mark(row.node in store.checks.by_node, "node-checks", row.node)
    if not row.service_id:
        for service in store.services.by_node.get(row.node, {}).values():
            _touch_health(step, service)
        return
    step.mark(row.service_name in store.checks.by_service, "service-checks", row.service_name)
    service_row = store.services.rows.get((row.node, row.service_id))
    if service_row is not None:
        _touch_health(step, service_row)


def _touch_health(step: Step, service: ServiceInstance) -> None:
    step.touch("health", service.service)
    if destination := destination_of(service):
        step.touch("connect-health", destination)


def remove_check(step: Step, check: Check) -> None:
    """Remove a check that is stored; sessions that depend on it end."""
    step.store.checks.remove((check.node, check.check_id))
    touch_check(step, check)
    sessions.invalidate_by_check(step, check.node, check.check_id)


def _record_removal(store: Store, row: ServiceInstance, *, is_with_host: bool) -> None:
    """Remember an agent's proxy, which may still serve. An agent removes a proxy's checks before the proxy."""
    if row.proxy is None or (row.node, SERF_HEALTH) not in store.checks.rows:
        return
    checks = store.checks.by_instance.get((row.node, row.id), {}).values()
    if is_with_host and all(check.name != STREAM_CHECK for check in checks):  # it has never connected
        return
    node = store.nodes.rows[row.node]
    address = row.address or node.address
    gateway = store.services.gateway_kind(row)
    store.recent.record_removal(
        RemovedProxy(row.node, row.id, destination_of(row), gateway, address, row.port, store.clock_us, is_with_host)
    )


def remove_service(step: Step, service: ServiceInstance) -> None:
    """Remove an instance that is stored, with its checks."""
    _record_removal(step.store, service, is_with_host=False)
    _remove_service(step, service)


def _remove_service(step: Step, service: ServiceInstance) -> None:
    store, key = step.store, (service.node, service.id)
    for check in in_order(store.checks.by_instance.get(key, {})):
        remove_check(step, check)
    before = _listed_tags(step, (service.service,))
    store.services.remove(key)
    touch_service(step, service)
    step.touch("node", service.node)
    step.touch(INSTANCE_LIST)
    if _listed_tags(step, (service.service,)) != before:
        _touch_listing(step, (service.service,))


def remove_node(step: Step, name: str) -> None:
    """Remove a stored node with its instances, checks and sessions."""
    store = step.store
    sessions.invalidate_by_node(step, name)
    services = in_order(store.services.by_node.get(name, {}))
    for service in services:
        _record_removal(store, service, is_with_host=True)
    for service in services:
        _remove_service(step, service)
    for check in in_order(store.checks.by_node.get(name, {})):
        remove_check(step, check)
    forget_node(step, name)
    store.nodes.remove(name)
    step.touch("nodes")
    step.touch_deleted("node", name)
