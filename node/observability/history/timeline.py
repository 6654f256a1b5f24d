"""The events in a service's timeline, each from a row before and after a write. Pure."""

from __future__ import annotations

from typing import Any

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.history_rpcs import RowChange
from raftstate.model.rows.catalog import PASSING, ServiceInstance
from raftstate.state.catalog_tables import destination_of
from raftstate.state.store import Store

OUTPUT_CHARS_MAX = 500


def instance_change(store: Store, old: Any, new: Any) -> RowChange:
    """An instance has arrived, changed or left."""
    row = new or old
    action = h.REGISTERED if old is None else h.UPDATED
    if new is None:
        action = h.DEREGISTERED
    detail = f"{row.address} port {row.port}".lstrip() if row.port else row.address
    return RowChange(
        h.SERVICE, row.service, action, services=_names(row), node=row.node, instance=row.id, detail=detail
    )


def check_change(store: Store, old: Any, new: Any) -> RowChange | None:
    """A check's status has changed. A missing check counts as passing, because it does not fail its instance."""
    if (old.status if old else PASSING) == (new.status if new else PASSING):
        return None
    row = new or old
    if row.service_id:
        instance = store.services.rows.get((row.node, row.service_id))
        services = _names(instance) if instance else (row.service_name,)
    else:
        services = tuple(sorted({item.service for item in store.services.by_node.get(row.node, {}).values()}))
    return RowChange(
        h.CHECK,
        f"{row.node}/{row.check_id}",
        new.status if new else h.DEREGISTERED,
        services=services,
        node=row.node,
        instance=row.service_id,
        detail=(new.output or new.notes)[:OUTPUT_CHARS_MAX] if new else "",
    )


def canary_change(store: Store, old: Any, new: Any) -> RowChange | None:
    """A rollout has a new state or step."""
    if new is None:
        return RowChange(h.CANARY, old.service, h.DELETED, services=(old.service,))
    if old is not None and (old.id, old.state, old.step) == (new.id, new.state, new.step):
        return None
    detail = ": ".join(filter(None, (f"{new.selector} gets {new.weight:g}% of the calls", new.reason)))
    return RowChange(h.CANARY, new.service, new.state, services=(new.service,), detail=detail)


def _names(instance: ServiceInstance) -> tuple[str, ...]:
    """A sidecar is also in the timeline of the service that it serves."""
    destination = destination_of(instance)
    return (instance.service, destination) if destination else (instance.service,)
