"""Limits on the combined compiled size of configuration entries. Pure.

Small entries can compile to a large plan (discovery chain): splitters nest, each subset has each failover target,
each route of a router repeats its splitter for Envoy, and each listener of a gateway has its own copy of its routes.
Sizes are counted in parts: a route, a match, a split, a target, a hostname, or :data:`PART_BYTES` of their text.

Like those of `raftstate.entries.entry_limits`, these limits are checked when a write is admitted. Anything that was
already too large is exempt.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from raftstate.entries.affected import Changes, Entries, affected_by, apply_changes
from raftstate.entries.compiler import NESTING_MAX, Budget, OverBudget, compile_plan
from raftstate.entries.gateway_routes import Entry
from raftstate.entries.ingress import INGRESS
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.listener_plan import ListenerCompiler
from raftstate.entries.schema import BadEntry
from raftstate.model.proxy.plan import GatewayRoute, HeaderChange, Node, Plan, ResolverNode, RouterNode, SplitterNode
from raftstate.model.values.listener_name import listener_service
from raftstate.model.wire import to_msgpack

PART_BYTES = 256
PLAN_PARTS_MAX = 50_000
"""The maximum number of parts in one service's plan, and of steps for compiling it."""
FAILOVER_PARTS = 5
"""The size of one failover target. In Envoy, each failover target of each resolver has its own TLS settings."""
WRITE_STEPS, SERVICE_STEPS = 100_000, 100
"""The step budget for all plans that one write affects: a base amount, plus an amount per plan."""
GATEWAY_PARTS_MAX = 100_000
"""The limit for all listeners of a gateway together, if it has more than :data:`FEW_LISTENERS`."""
GATEWAY_KINDS = (API_GATEWAY.name, INGRESS)
FEW_LISTENERS = 4
"""With at most this many listeners, a gateway's size is proportional to the size of its entries."""


@dataclass(frozen=True)
class _Source:
    """Entries and services, for `ListenerCompiler`."""

    entries: Entries
    services: Callable[[], Iterable[str]]

    @cached_property
    def _by_kind(self) -> dict[str, dict[str, Entry]]:
        by_kind: dict[str, dict[str, Entry]] = {}
        for (kind, name), entry in self.entries.items():
            by_kind.setdefault(kind, {})[name] = entry
        return by_kind

    def lookup(self, kind: str, name: str) -> Entry | None:
        return self.entries.get((kind, name))

    def listing(self, kind: str) -> Iterable[tuple[str, Entry]]:
        return self._by_kind.get(kind, {}).items()


def size_problem(
    changes: Changes,
    entries: Entries,
    datacenter: str,
    services: Callable[[], Iterable[str]] = tuple,
    compiler: ListenerCompiler | None = None,
) -> str:
    """Return an error if the changes would push something over its size limit; otherwise an empty string.

    ``changes``: valid entries, and None for those that are deleted. ``services``: all services of the mesh.
    ``compiler``: a compiler that has already compiled ``entries``, which saves time.
    """
    before, after = _Source(entries, services), _Source(apply_changes(changes, entries), services)
    affected_services = affected_by(changes, entries)
    if problem := _plans_problem(affected_services, before, after, datacenter):
        return problem
    compiler = compiler or ListenerCompiler()
    for gateway in _gateways(changes, after.entries, include_all=bool(affected_services)):
        if not _gateway_fits(gateway, after, datacenter, compiler) and _gateway_fits(
            gateway, before, datacenter, compiler
        ):
            return (
                f"gateway {gateway!r} would be too large: its listeners together would have more than "
                f"{GATEWAY_PARTS_MAX:,} hostnames, matches, targets and certificates; attach each route only to the "
                "listeners that need it (SectionName), or use more gateways"
            )
    return ""


# Plans of services


def _plans_problem(services: list[str], before: _Source, after: _Source, datacenter: str) -> str:
    steps = WRITE_STEPS + SERVICE_STEPS * len(services)
    try:
        for service in _too_large(services, after, datacenter, Budget(steps)):
            if not any(_too_large([service], before, datacenter, Budget(steps))):
                return (
                    f"the routing of service {service!r} would be too large: its router, splitters and resolvers "
                    f"would expand to more than {PLAN_PARTS_MAX:,} routes, splits and targets, or more than "
                    f"{NESTING_MAX} levels of splitters; use fewer nested splitters, failover targets or header "
                    "changes"
                )
    except OverBudget:
        try:
            list(_too_large(services, before, datacenter, Budget(steps)))
        except OverBudget:
            return ""
        return (
            f"the change is too large: the routing of the {len(services):,} services that it affects would expand "
            f"to more than {steps:,} splits and targets; use smaller splitters and resolvers where many services "
            "share them"
        )
    return ""


def _too_large(services: list[str], source: _Source, datacenter: str, total: Budget) -> Iterator[str]:
    """Yield the services whose plans are above the limit. Raises OverBudget when ``total`` is spent."""
    for service in services:
        budget = Budget(PLAN_PARTS_MAX)
        try:
            # Compiling for a gateway does not stop at a protocol mismatch, so it gives the largest plan.
            plan = compile_plan(service, source.lookup, datacenter, at_gateway=True, budget=budget)
            if plan_parts(plan) > PLAN_PARTS_MAX:
                yield service
        except BadEntry:
            pass  # the state machine decides whether to reject this
        except OverBudget:
            yield service
        total.spend(PLAN_PARTS_MAX - max(budget.remaining, 0))


def plan_parts(plan: Plan) -> int:
    """Return the size of a service's plan in its largest form, which is Envoy's configuration."""
    by_node = {name: _node_parts(node) for name, node in plan.nodes.items()}
    total = sum(by_node.values()) + len(plan.targets)
    start = plan.nodes.get(plan.start)
    for route in start.routes if isinstance(start, RouterNode) else ():
        node = plan.nodes[route.next_node]
        if isinstance(node, SplitterNode) and node.splits:
            total += by_node[route.next_node]
            node = plan.nodes[node.splits[0].next_node]
        total += len(node.balancing.hash_policies) if isinstance(node, ResolverNode) else 0
    return total


def _node_parts(node: Node) -> int:
    if isinstance(node, RouterNode):
        return len(node.routes)
    if isinstance(node, SplitterNode):
        return sum(
            1 + _change_parts(split.request_headers) + _change_parts(split.response_headers) for split in node.splits
        )
    balancing = node.balancing
    text = sum(len(policy.field_value) + len(policy.cookie_path) for policy in balancing.hash_policies) // PART_BYTES
    # A sidecar's hash ring has at most 65,536 points. Envoy's may have more, but each takes less memory.
    points = balancing.ring_size_min if balancing.policy == "ring_hash" else 0
    ring = min(points, 65_536) // 32 + points // 512
    return 1 + FAILOVER_PARTS * len(node.failover) + len(balancing.hash_policies) + text + ring


def _change_parts(change: HeaderChange) -> int:
    if not change:
        return 0
    texts = (*change.add, *change.add.values(), *change.set, *change.set.values(), *change.remove)
    return len(change.add) + len(change.set) + len(change.remove) + sum(map(len, texts)) // PART_BYTES


# Gateways


def has_many_listeners(kind: str, entry: Entry | None) -> bool:
    """Whether an entry is a gateway whose size is checked. That needs all entries, not only the related ones."""
    return kind in GATEWAY_KINDS and len((entry or {}).get("Listeners") or ()) > FEW_LISTENERS


def _gateways(changes: Changes, entries: Entries, *, include_all: bool) -> list[str]:
    """Return the gateways with many listeners that the changes may enlarge."""
    changed_names = {name for _, name in changes}
    changed_names.update(
        item.get("Name", "") for entry in changes.values() for item in (entry or {}).get("Parents") or ()
    )
    return sorted(
        name
        for (kind, name), entry in entries.items()
        if has_many_listeners(kind, entry) and (include_all or name in changed_names)
    )


def _gateway_fits(gateway: str, source: _Source, datacenter: str, compiler: ListenerCompiler) -> bool:
    entry, field = source.lookup(API_GATEWAY.name, gateway), "Name"
    if entry is None:
        entry, field = source.lookup(INGRESS, gateway), "Port"
    listeners = (entry or {}).get("Listeners") or ()
    if len(listeners) <= FEW_LISTENERS:
        return True
    total = 0
    for listener in listeners:
        plan = compiler.plan(listener_service(gateway, str(listener.get(field, ""))), source, datacenter)
        total += sum(map(_node_parts, plan.nodes.values())) + len(plan.targets)
        total += sum(map(_route_parts, plan.http_routes.values())) + _certificate_parts(listener, source)
        if total > GATEWAY_PARTS_MAX:
            return False
    return True


def _route_parts(route: GatewayRoute) -> int:
    rules = sum(len(rule.matches) + len(rule.backends) for rule in route.rules)
    return len(route.hosts) + max(rules, len(to_msgpack(route.rules)) // (4 * PART_BYTES))


def _certificate_parts(listener: Mapping[str, Any], source: _Source) -> int:
    references = (listener.get("TLS") or {}).get("Certificates") or ()
    certificates = (source.lookup(item.get("Kind", ""), item.get("Name", "")) or {} for item in references)
    return sum(1 + len(item.get("Certificate", "")) // (4 * PART_BYTES) for item in certificates)
