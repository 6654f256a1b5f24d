"""Random state machine commands, and a naive reference implementation of the queries that scans every row."""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from raftstate.entries import BadEntry, compile_plan
from raftstate.model.proxy.plan import Plan
from raftstate.model.rows.catalog import (
    PASSING,
    CatalogNode,
    Check,
    InstanceHealth,
    Node,
    ServiceInstance,
)
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.prepared_query import PreparedQuery
from raftstate.state import commands as c
from raftstate.state.canaries import Canaries
from raftstate.state.catalog_tables import destination_of
from raftstate.state.prepared_queries import PreparedQueries
from raftstate.state.store import Store

MAY_WAKE_UNCHANGED = {
    "catalog.services",  # any instance or node
    "intentions.exact",  # any intention
    "kv.keys",  # a value under the prefix
    "kv.locked",  # any key
    "prepared_query.resolve",  # any query
    "discovery.chain",  # a part of an entry that is no part of the plan
    "internal.ca_signing_material",  # another root
}


def may_wake_unchanged(name: str, params: dict[str, Any], command: c.Command) -> bool:
    """Whether the query's watch is documented to fire without a change in its result, as with filtered queries.

    A multi-step command may also change a row and then restore it.
    """
    if isinstance(command, c.Txn):
        return True
    if isinstance(command, c.CatalogRegister) and name in ("health.checks", "health.state"):
        return True
    filtered = ("node_meta", "tags", "passing")
    return name in MAY_WAKE_UNCHANGED or any(params.get(parameter) for parameter in filtered)


def naive(store: Store, name: str, params: dict[str, Any]) -> Any:
    """Answer a query by scanning all rows."""
    return _NAIVE[name](store, **params)


def _instances(store: Store, wanted: Callable[[ServiceInstance], bool]) -> list[ServiceInstance]:
    return sorted((row for row in store.services.rows.values() if wanted(row)), key=lambda row: (row.id, row.node))


def _prepared(store: Store, name: str) -> PreparedQuery | None:
    """Find a prepared query by id, then by name, then by the template with the longest matching prefix."""
    rows, name = list(store.of(PreparedQueries).rows.values()), name.lower()
    exact = [row for row in rows if row.id == name] or [
        row for row in rows if row.name.lower() == name and row.rule_name is not None
    ]
    templates = [row for row in rows if row.template.type and name.startswith(row.name.lower())]
    return next(iter(exact), None) or max(templates, key=lambda row: len(row.name), default=None)


def _sorted_checks(store: Store, wanted: Callable[[Check], bool]) -> list[Check]:
    return sorted(
        (row for row in store.checks.rows.values() if wanted(row)), key=lambda row: (row.node, row.check_id)
    )


def _of_node(node: str) -> Callable[[Check], bool]:
    return lambda check: check.node == node and not check.service_id


def _of_instance(row: ServiceInstance) -> Callable[[Check], bool]:
    return lambda check: (check.node, check.service_id) == (row.node, row.id)


def _healths(store: Store, rows: Iterable[ServiceInstance], passing: bool) -> list[InstanceHealth]:
    found = []
    for row in rows:
        bearing = [
            *_sorted_checks(store, _of_node(row.node)),
            *_sorted_checks(store, _of_instance(row)),
        ]
        if not passing or all(check.status == PASSING for check in bearing):
            found.append(InstanceHealth(store.nodes.rows[row.node], row, tuple(bearing)))
    return found


def _matching_nodes(store: Store, node_meta: dict[str, str] | None) -> list[Node]:
    wanted = (node_meta or {}).items()
    return sorted((row for row in store.nodes.rows.values() if wanted <= row.meta.items()), key=lambda row: row.node)


def _services(store: Store, node_meta: dict[str, str] | None = None) -> dict[str, list[str]]:
    names = {node.node for node in _matching_nodes(store, node_meta)}
    found: dict[str, set[str]] = {}
    for row in store.services.rows.values():
        if row.node in names:
            found.setdefault(row.service, set()).update(row.tags)
    return {name: sorted(tags) for name, tags in found.items()}


def _health_service(
    store: Store, service: str, tags: Iterable[str] = (), passing: bool = False
) -> list[InstanceHealth]:
    folded = {tag.lower() for tag in tags}
    rows = _instances(store, lambda row: row.service == service and folded <= {tag.lower() for tag in row.tags})
    return _healths(store, rows, passing)


def _flat(store: Store, rows: Iterable[ServiceInstance]) -> list[tuple[Any, ...]]:
    return [(row.node, row.id, row.service, row.port, store.nodes.rows[row.node].address) for row in rows]


def _node(store: Store, node: str) -> CatalogNode | None:
    row = store.nodes.rows.get(node)
    if row is None:
        return None
    return CatalogNode(row, {found.id: found for found in _instances(store, lambda found: found.node == node)})


def _node_rows(store: Store, node: str) -> list[Any]:
    found = _node(store, node)
    return [] if found is None else [found.node, *found.services.values()]


def _match(store: Store, by: str, name: str, instance: str) -> list[Intention]:
    found = []
    for row in store.intentions.rows.values():
        service, side = (
            (row.source_service, row.source_name)
            if by == "source"
            else (row.destination_service, row.destination_name)
        )
        at_instance = service == name and instance in ("*", side)
        if side == "*" or (not service and side == name) or at_instance:
            found.append(row)
    return sorted(found, key=lambda row: -row.precedence)


def _under(store: Store, prefix: str) -> list[Any]:
    return sorted((row for row in store.kv.rows.values() if row.key.startswith(prefix)), key=lambda row: row.key)


def _keys(store: Store, prefix: str, separator: str) -> list[str]:
    keys = [row.key for row in _under(store, prefix)]
    if not separator:
        return keys
    cut = set()
    for key in keys:
        head, found, _ = key[len(prefix) :].partition(separator)
        cut.add(prefix + head + found)
    return sorted(cut)


def _roots(store: Store) -> Any:
    config = store.ca_config.rows.get("")
    return {row.id for row in store.ca_roots.rows.values()}, config.trust_domain if config else ""


def _config(store: Store, kind: str, name: str | None = None) -> list[tuple[str, str]]:
    rows = store.config_entries.rows.values()
    return sorted((row.kind, row.name) for row in rows if kind in ("", row.kind) and name in (None, row.name))


def _chain(store: Store, service: str) -> Plan:
    rows = {(row.kind, row.name): row.entry for row in store.config_entries.rows.values()}
    dc = min((node.datacenter for node in store.nodes.rows.values()), default="dc1")
    try:
        return compile_plan(service, lambda kind, name: rows.get((kind, name)), dc)
    except BadEntry as error:
        return Plan(service, default=False, error=str(error))


_NAIVE: dict[str, Callable[..., Any]] = {
    "catalog.nodes": lambda store, node_meta=None: _matching_nodes(store, node_meta),
    "catalog.services": _services,
    "catalog.service_names": _services,
    "catalog.service": lambda store, service: _flat(store, _instances(store, lambda row: row.service == service)),
    "catalog.connect": lambda store, service: _flat(
        store, _instances(store, lambda row: destination_of(row) == service)
    ),
    "catalog.node": _node,
    "catalog.node_rows": _node_rows,
    "catalog.services_by_port": lambda store, port: _instances(
        store, lambda row: row.port == port and row.kind == ""
    ),
    "health.service": _health_service,
    "health.connect": lambda store, service: _healths(
        store, _instances(store, lambda row: destination_of(row) == service), False
    ),
    "health.node": lambda store, node: _sorted_checks(store, lambda row: row.node == node),
    "health.checks": lambda store, service: _sorted_checks(
        store, lambda row: row.service_id != "" and row.service_name == service
    ),
    "health.state": lambda store, state: _sorted_checks(store, lambda row: state in ("any", row.status)),
    "intentions.list": lambda store: sorted(store.intentions.rows.values(), key=lambda row: -row.precedence),
    "intentions.get": lambda store, id: next((r for r in store.intentions.rows.values() if r.id == id), None),
    "intentions.match": _match,
    "connect.roots": _roots,
    "connect.ca_config": lambda store: next(iter(store.ca_config.rows.values()), None),
    "connect.revocations": lambda store: sorted(
        store.revocations.rows.values(), key=lambda row: (row.kind, row.service, row.value)
    ),
    "kv.get": lambda store, key: next((row for row in store.kv.rows.values() if row.key == key), None),
    "kv.list": _under,
    "kv.keys": _keys,
    "kv.locked": lambda store: sorted(
        (msgspec.structs.replace(row, value=None) for row in store.kv.rows.values() if row.session),
        key=lambda row: row.key,
    ),
    "canary.list": lambda store: sorted(store.of(Canaries).rows.values(), key=lambda row: row.service),
    "canary.get": lambda store, service: store.of(Canaries).rows.get(service),
    "prepared_query.list": lambda store: sorted(store.of(PreparedQueries).rows.values(), key=lambda row: row.id),
    "prepared_query.resolve": _prepared,
    "session.list": lambda store: sorted(store.sessions.rows.values(), key=lambda row: row.id),
    "session.info": lambda store, id: [row for row in store.sessions.rows.values() if row.id == id],
    "session.node": lambda store, node: sorted(
        (row for row in store.sessions.rows.values() if row.node == node), key=lambda row: row.id
    ),
    "config.get": _config,
    "config.list": _config,
    "discovery.chain": _chain,
}


def shown(name: str, value: Any) -> Any:
    """Convert a real result to the form that `naive` returns, where order is unspecified or only some fields
    matter.
    """
    if name in ("catalog.service", "catalog.connect"):
        return [(row.node, row.service_id, row.service_name, row.service_port, row.address) for row in value]
    if name == "connect.roots":
        return {row.id for row in value.roots}, value.trust_domain
    if name == "config.get":
        return [] if value is None else [(value["Kind"], value["Name"])]
    if name == "config.list":
        return [(row["Kind"], row["Name"]) for row in value]
    return value


def same(name: str, real: Any, expected: Any) -> bool:
    """Compare two results. Intentions of equal precedence may be in any order."""
    if name in ("intentions.list", "intentions.match"):
        falling = [row.precedence for row in real] == [row.precedence for row in expected]
        return falling and sorted(real, key=_pair) == sorted(expected, key=_pair)
    return bool(real == expected)


def _pair(row: Intention) -> Any:
    return msgspec.structs.astuple(row)[:8]
