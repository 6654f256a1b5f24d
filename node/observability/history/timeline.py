"""The events in a service's timeline, each from a row before and after a write. Pure."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from operator import attrgetter
from typing import Any

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.action_rpcs import KEY_PREFIX, actions_in
from node.backend.protocol.history_rpcs import Registration, RowChange
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH, Check, ServiceInstance
from raftstate.model.rows.kv import KVEntry
from raftstate.model.rows.migration import CONSUL_HEALTH
from raftstate.model.values.pods import SYNC_PREFIX
from raftstate.state.catalog_tables import destination_of
from raftstate.state.store import Store

OUTPUT_CHARS_MAX = 500
_NODE_SETTINGS = attrgetter("meta", "tagged_addresses")
_CHECK_SETTINGS = attrgetter("name", "notes", "service_id", "definition")
OldRows = Mapping[tuple[Any, Any], Any]
"""The rows before a write, by table and key."""


def node_change(store: Store, old: Any, new: Any) -> RowChange | None:
    """A node has arrived, moved or left. Without an agent, its other settings count too."""
    if old is None or new is None:
        row = new or old
        return RowChange(h.NODE, row.node, _action(old, new), detail=row.address)
    if old.address != new.address:
        detail = f"{new.address}, was {old.address}"
    elif _NODE_SETTINGS(old) != _NODE_SETTINGS(new) and not is_managed(store, new.node):
        detail = "its metadata or tagged addresses"
    else:
        return None
    return RowChange(h.NODE, new.node, h.UPDATED, services=_services_on(store, new.node), detail=detail)


def _services_on(store: Store, node: str) -> tuple[str, ...]:
    return tuple(sorted({item.service for item in store.services.by_node.get(node, {}).values()}))


def _action(old: Any, new: Any) -> str:
    if old is None:
        return h.REGISTERED
    return h.DEREGISTERED if new is None else h.UPDATED


def instance_change(store: Store, old: Any, new: Any) -> RowChange:
    """An instance has arrived, changed or left."""
    row = new or old
    detail = f"{row.address} port {row.port}".lstrip() if row.port else row.address
    return RowChange(
        h.SERVICE, row.service, _action(old, new), services=_names(row), node=row.node, instance=row.id, detail=detail
    )


def is_managed(store: Store, node: str) -> bool:
    """Whether an agent, a migration or the catalog sync of Kubernetes keeps a node's instances up to date."""
    return node.startswith(SYNC_PREFIX) or any((node, id) in store.checks.rows for id in (SERF_HEALTH, CONSUL_HEALTH))


def keep_registrations(store: Store, old_rows: OldRows, changes: Iterable[RowChange]) -> None:
    """Add the values to the changes of instances that were registered directly in the catalog."""
    direct = [change for change in changes if change.kind == h.SERVICE and not is_managed(store, change.node)]
    if not direct:
        return
    removed: defaultdict[tuple[str, str], list[Check]] = defaultdict(list)
    for (table, key), row in old_rows.items():
        if table is store.checks and row is not None and key not in table.rows:
            removed[row.node, row.service_id].append(row)
    for change in direct:
        key = change.node, change.instance
        node_checks = removed[change.node, ""]
        if any(check.check_id in (SERF_HEALTH, CONSUL_HEALTH) for check in node_checks):
            continue
        old = old_rows[store.services, key]
        new = store.services.rows.get(key)
        change.after = new and Registration(new)
        if change.node in store.nodes.rows:
            change.before = old and Registration(old, store.nodes.rows[change.node], tuple(removed[key]))
        else:
            node = old_rows.get((store.nodes, change.node))
            change.before = old and Registration(old, node, (*node_checks, *removed[key]))


def check_change(store: Store, old: Any, new: Any) -> RowChange | None:
    """A check's status has changed or, without an agent, its settings.

    A missing check counts as passing, because it does not fail its instance.
    """
    row = new or old
    if (old.status if old else PASSING) != (new.status if new else PASSING):
        action = new.status if new else h.DEREGISTERED
    elif _is_redefined(old, new) and not is_managed(store, row.node):
        action = _action(old, new)
    else:
        return None
    if row.service_id:
        instance = store.services.rows.get((row.node, row.service_id))
        services = _names(instance) if instance else (row.service_name,)
    else:
        services = _services_on(store, row.node)
    return RowChange(
        h.CHECK,
        f"{row.node}/{row.check_id}",
        action,
        services=services,
        node=row.node,
        instance=row.service_id,
        detail=(new.output or new.notes)[:OUTPUT_CHARS_MAX] if new else "",
    )


def replaced_parts(store: Store, registration: h.Registration) -> list[str]:
    """Return the node and the checks that were removed with an instance, and now exist with other settings."""
    objects = []
    old_node = registration.node
    node = store.nodes.rows.get(registration.service.node)
    if old_node and node and (old_node.address, _NODE_SETTINGS(old_node)) != (node.address, _NODE_SETTINGS(node)):
        objects.append(f"{h.NODE}/{node.node}")
    for old_check in registration.checks:
        check = store.checks.rows.get((old_check.node, old_check.check_id))
        if check and _is_redefined(old_check, check):
            objects.append(f"{h.CHECK}/{check.node}/{check.check_id}")
    return objects


def _is_redefined(old: Any, new: Any) -> bool:
    return _CHECK_SETTINGS(old) != _CHECK_SETTINGS(new) if old and new else bool((new or old).definition)


def canary_change(store: Store, old: Any, new: Any) -> RowChange | None:
    """A rollout has a new state or step."""
    if new is None:
        return RowChange(h.CANARY, old.service, h.DELETED, services=(old.service,))
    if old is not None and (old.id, old.state, old.step) == (new.id, new.state, new.step):
        return None
    detail = ": ".join(filter(None, (f"{new.selector} gets {new.weight:g}% of the calls", new.reason)))
    return RowChange(h.CANARY, new.service, new.state, services=(new.service,), detail=detail)


def action_changes(row: KVEntry | None) -> list[RowChange]:
    """Return the automatic action that the write of an internal key has recorded, if any."""
    if row is None or not row.key.startswith(KEY_PREFIX):
        return []
    return [
        RowChange(h.ACTION, action.kind, h.AUTOMATIC, detail=action.text) for action in actions_in(row.value)[-1:]
    ]


def _names(instance: ServiceInstance) -> tuple[str, ...]:
    """A sidecar is also in the timeline of the service that it serves."""
    destination = destination_of(instance)
    return (instance.service, destination) if destination else (instance.service,)
