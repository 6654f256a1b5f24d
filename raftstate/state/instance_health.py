"""Joins an instance with its node and its checks."""

from collections.abc import Iterable

from raftstate.model.rows.catalog import NODE_WARNING, SERF_HEALTH, Check, InstanceHealth, Node, ServiceInstance
from raftstate.state.store import Store

ChecksByKey = dict[tuple[str, str], Check] | None
HealthParts = tuple[Node, ServiceInstance, ChecksByKey, ChecksByKey]
"""A node and one of its instances, and the checks of each."""


def instance_health(store: Store, row: ServiceInstance) -> InstanceHealth:
    """Return an instance with all checks that determine its health."""
    return join_health(health_parts(store, (row,)))[0]


def health_parts(store: Store, rows: Iterable[ServiceInstance]) -> list[HealthParts]:
    """Return what `join_health` needs. Later commands do not change it."""
    nodes = store.nodes.rows
    by_node = store.checks.node_level
    by_instance = store.checks.by_instance
    parts = []
    for row in rows:
        of_node = by_node.get(row.node)
        own = by_instance.get((row.node, row.id))
        parts.append((nodes[row.node], row, of_node and of_node.copy(), own and own.copy()))
    return parts


def join_health(parts: Iterable[HealthParts]) -> list[InstanceHealth]:
    """Return each instance with its node's checks, and then its own."""
    instances = []
    for node, row, of_node, own in parts:
        checks = sorted_checks(own)
        if of_node:
            checks = _without_warnings(sorted_checks(of_node)) + checks
        instances.append(InstanceHealth(node, row, checks))
    return instances


def _without_warnings(checks: tuple[Check, ...]) -> tuple[Check, ...]:
    """Return a node's checks, except those that only carry warnings for operators (`NODE_WARNING`)."""
    if len(checks) == 1 and checks[0].check_id == SERF_HEALTH:
        return checks  # most nodes have only their liveness check
    return tuple(check for check in checks if not check.check_id.startswith(NODE_WARNING))


def sorted_checks(rows: ChecksByKey) -> tuple[Check, ...]:
    """Return checks in the order of their keys."""
    if not rows:
        return ()
    if len(rows) == 1:
        return tuple(rows.values())
    return tuple([rows[key] for key in sorted(rows)])
