"""Catalog and health queries. Lists are ordered by ID, then node, so that equal states give equal results."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import starmap
from operator import itemgetter
from typing import Any

import msgspec
from msgspec.structs import replace

from raftstate.model.rows.catalog import (
    PASSING,
    SERF_HEALTH,
    CatalogNode,
    CatalogService,
    Check,
    InstanceHealth,
    Node,
    ServiceInstance,
    to_catalog_service,
)
from raftstate.model.rows.usage import CatalogUsage
from raftstate.model.values.name_case import name_key
from raftstate.state.catalog_tables import INSTANCE_LIST, CheckKey
from raftstate.state.changes import WatchKey, folded
from raftstate.state.external import gateways_to
from raftstate.state.instance_health import HealthParts, health_parts, join_health, sorted_checks
from raftstate.state.kubernetes import mesh_names
from raftstate.state.kubernetes.selection import Selection
from raftstate.state.kubernetes.tables import BY_MESH_NAME
from raftstate.state.recent import InstanceKey, Mark
from raftstate.state.result import ReadResult, Scan, scan_of
from raftstate.state.store import Store
from raftstate.state.virtual_addresses import with_tagged_address

SORTED_CHECKS_MAX = 1024
"""Sorting more checks would take too long for one step, so they are picked from the ordered index."""


def datacenters(store: Store) -> ReadResult:
    """The name of the local datacenter, taken from its nodes."""
    names = sorted({node.datacenter for node in store.nodes.rows.values()})
    return store.result(names or ["dc1"], ("nodes",))


def nodes(store: Store, node_meta: Mapping[str, str] | None = None) -> ReadResult:
    """The nodes whose metadata includes all of ``node_meta``, sorted by name."""
    rows = store.nodes.rows
    return store.result([rows[name] for name in sorted(rows) if _has_meta(rows[name], node_meta)], ("nodes",))


def _has_meta(node: Node, required: Mapping[str, str] | None) -> bool:
    return not required or all(node.meta.get(key) == value for key, value in required.items())


def service_names(store: Store) -> ReadResult:
    """Service names, each with the tags its instances have. Its watchers wake only when these change."""
    index, listing = store.services.listing
    changed_at = store.changed_at(("services",))
    if index != changed_at:
        tags = store.services.tags
        listing = {name: sorted(tags.get(name, ())) for name in sorted(store.services.by_name)}
        # Cached: listing thousands of names takes milliseconds, and most writes do not affect the list.
        store.services.listing = changed_at, listing
    return ReadResult(max(changed_at, 1), listing, (("services",),))


def usage(store: Store) -> ReadResult:
    """How many nodes, services and instances there are."""
    instances = dict(sorted(store.services.kinds.items()))
    value = CatalogUsage(len(store.nodes.rows), len(store.services.by_name), instances)
    return store.result(value, (INSTANCE_LIST,), ("nodes",))


def spellings(store: Store, names: list[str]) -> ReadResult:
    """Like `service_names`, but only the services that have one of these names in any spelling, and without tags."""
    table = store.services
    found = {other for name in names for other in table.spellings.of(name) if other in table.by_name}
    return store.result({name: [] for name in sorted(found)}, ("services",))


def services(store: Store, node_meta: Mapping[str, str] | None = None) -> ReadResult:
    """Like `service_names`, but the index advances with every instance and node.

    Clients such as Spring Cloud Consul and APISIX take that as their signal to read the instances again.
    """
    if not node_meta:
        return store.result(service_names(store).value, (INSTANCE_LIST,), ("nodes",))
    tags_by_service: dict[str, set[str]] = {}
    for name, node in store.nodes.rows.items():
        if _has_meta(node, node_meta):
            for row in store.services.by_node.get(name, {}).values():
                tags_by_service.setdefault(row.service, set()).update(row.tags)
    value = {name: sorted(tags_by_service[name]) for name in sorted(tags_by_service)}
    return store.result(value, (INSTANCE_LIST,), ("nodes",))


def service(store: Store, service: str, tags: Iterable[str] = ()) -> ReadResult:
    """Instances of a service with all of ``tags``, each with its node."""
    selection = Selection(store)
    if (named := selection.service_named(service)) is not None and selection.pods_of(named):
        pods = [pod.service for pod in mesh_names.apps_of(selection, named)]
        return selection.result(_flat_rows(store, _tagged(pods, tags)))
    names = store.services.spellings.of(service)
    rows = _tagged(_instances_named(store.services.by_name, names), tags)
    return store.result(_flat_rows(store, rows), *_keys(("service",), names), *selection.watch)


def connect(store: Store, service: str) -> ReadResult:
    """The mesh endpoints of a service: its proxies and native instances, or those of its terminating gateways."""
    gateways, watch = gateways_to(store, service)
    names = (*store.services.destination_spellings.of(service), *gateways)
    rows = _instances_named(store.services.by_destination, names)
    return store.result(_flat_rows(store, rows), *_keys(("connect",), names), *watch)


def _flat_rows(store: Store, rows: list[ServiceInstance]) -> Iterable[CatalogService]:
    pairs = [(store.nodes.rows[row.node], row) for row in _with_tagged_addresses(store, rows)]
    return scan_of(pairs, lambda batch: list(starmap(to_catalog_service, batch)))


def _with_tagged_addresses(store: Store, rows: list[ServiceInstance]) -> list[ServiceInstance]:
    return [with_tagged_address(store, row) if row.kind or row.connect_native else row for row in rows]


def node(store: Store, node: str) -> ReadResult:
    """A node and its instances, keyed by ID; None if the node does not exist."""
    node = store.nodes.spellings.find(node)
    row = store.nodes.rows.get(node)
    value = None
    if row is not None:
        instances = _in_order(store.services.by_node.get(node))
        value = CatalogNode(row, {instance.id: instance for instance in instances})
    return store.result(value, ("node", node))


def node_name(store: Store, id: str) -> ReadResult:
    """The name of the node with this ID; empty if there is none."""
    return store.result(store.nodes.name_by_id.get(id, ""), ("nodes",))


def node_rows(store: Store, node: str) -> ReadResult:
    """Like `node`, for watchers: the node and each instance are separate rows, so changes can be sent as deltas."""
    row = store.nodes.rows.get(node)
    value = [] if row is None else [row, *_in_order(store.services.by_node.get(node))]
    return store.result(value, ("node", node))


def services_by_port(store: Store, port: int) -> ReadResult:
    """The instances registered on a port, excluding proxies and gateways."""
    return store.result(_in_order(store.services.by_port.get(port)), ("port", str(port)))


def services_by_id(store: Store, id: str) -> ReadResult:
    """The instances with this ID, which is unique only on a node."""
    return store.result(_flat_rows(store, _in_order(store.services.by_id.get(id))), (INSTANCE_LIST,), ("nodes",))


def services_by_address(store: Store, address: str) -> ReadResult:
    """The instances whose service address (not their node's address) is ``address``."""
    return store.result(_in_order(store.services.by_address.get(address)), (INSTANCE_LIST,))


def health_service(store: Store, service: str, tags: Iterable[str] = (), passing: bool = False) -> ReadResult:
    """Instances of a service with their nodes and checks; ``passing`` keeps only the healthy ones."""
    selection = Selection(store)
    if (named := selection.service_named(service)) is not None and selection.pods_of(named):
        pods = [pod for pod in mesh_names.apps_of(selection, named) if _tagged([pod.service], tags)]
        return selection.result(_only_passing(pods) if passing else pods)
    names = store.services.spellings.of(service)
    rows = _tagged(_instances_named(store.services.by_name, names), tags)
    return _health(store, rows, passing, *_keys(("service", "health"), names), *selection.watch)


def health_services(store: Store, services: Iterable[str]) -> ReadResult:
    """Like `health_service`, for several services at once."""
    by_name = store.services.by_name
    rows = [row for service in services for row in _in_order(by_name.get(service))]
    return _health(store, rows, False, (INSTANCE_LIST,), ("checks",), ("nodes",))


def health_connect(store: Store, service: str, passing: bool = False) -> ReadResult:
    """Like `health_service`, for the service's mesh endpoints.

    For an external service, these are the proxies of its terminating gateways. For a Kubernetes Service, they are the
    sidecars of its pods.
    """
    selection = Selection(store)
    if (named := selection.service_named(service)) is not None:
        pods = list(mesh_names.sidecars_of(selection, named))
        return selection.result(_only_passing(pods) if passing else pods)
    names = store.services.destination_spellings.of(service)
    gateways, watch = gateways_to(store, service)
    if gateways:
        names = (*names, *gateways)
    rows = _instances_named(store.services.by_destination, names)
    return _health(store, rows, passing, *_keys(("connect", "connect-health"), names), *watch, *selection.watch)


def link_instances(store: Store, service: str) -> ReadResult:
    """For the proxies of federated datacenters: `health_connect` without the checks' output and notes."""
    result = health_connect(store, service)
    rows = [
        replace(row, checks=tuple(replace(check, output="", notes="") for check in row.checks))
        for row in result.value
    ]
    return ReadResult(result.index, rows, result.watch)


class ChangedRows(msgspec.Struct, frozen=True):
    """The changes to a query's result since a `Mark`, a position in the history of recent changes."""

    index: int
    watch: tuple[WatchKey, ...]
    rows: Mapping[Any, Any]
    """The rows that may have changed, by the parts of their key. None means that a row is not in the result; it may
    never have been."""


def changed_rows(store: Store, name: str, params: Mapping[str, Any], mark: Mark) -> ChangedRows | None:
    """Return the changes to a watched query since a mark, at a cost proportional to the changes.

    None means that the whole query must be run: it is not supported here, or too much has changed.
    """
    if mark.history is not store.recent:
        return None
    if name == "catalog.nodes" and not params:
        return _changed_names(store, "nodes", mark, store.nodes.rows.get)
    if name == "catalog.service_names" and not params:
        return _changed_names(store, "services", mark, partial(_listed_tags, store))
    if name == "health.state" and params.keys() == {"state"}:
        return _changed_checks(store, params["state"], mark)
    return _changed_instances(store, name, params, mark) if params.keys() == {"service"} else None


def _changed_names(store: Store, listing: str, mark: Mark, row_of: Callable[[str], Any]) -> ChangedRows | None:
    changed = store.recent.names.since(mark.names)
    if changed is None:
        return None
    watch = ((listing,),)
    rows = {(name,): row_of(name) for kind, name in sorted(changed) if kind == listing}
    return ChangedRows(store.index_of(watch), watch, rows)


def _listed_tags(store: Store, service: str) -> list[str] | None:
    return sorted(store.services.tags.get(service, ())) if service in store.services.by_name else None


def _changed_checks(store: Store, state: str, mark: Mark) -> ChangedRows | None:
    changed = store.recent.checks.since(mark.checks)
    if changed is None:
        return None
    checks, watch_key = _checks_in_state(store, state)
    watch = (watch_key,)
    return ChangedRows(store.index_of(watch), watch, {key: checks.get(key) for key in sorted(changed)})


def _changed_instances(store: Store, name: str, params: Mapping[str, Any], mark: Mark) -> ChangedRows | None:
    services, service = store.services, params["service"]
    extra_watch: list[WatchKey] = []
    if name == "health.service":
        names, groups, key_prefixes = services.spellings.of(service), services.by_name, ("service", "health")
    elif name == "health.connect":
        names, groups = services.destination_spellings.of(service), services.by_destination
        key_prefixes = "connect", "connect-health"
        gateways, extra_watch = gateways_to(store, service)
        if gateways:
            return None
    else:
        return None
    if "_" in service:
        mesh_name = (BY_MESH_NAME, name_key(service))
        if store.changed_at(mesh_name):
            return None
        extra_watch = [*extra_watch, mesh_name]
    changed_keys = store.recent.instances.since(mark.instances)
    if changed_keys is None:
        return None
    for node, id in tuple(changed_keys):
        if not id:
            changed_keys.discard((node, id))
            changed_keys.update(services.by_node.get(node, ()))
    rows: dict[InstanceKey, InstanceHealth | None] = dict.fromkeys(changed_keys)
    for group in (groups[name] for name in names if name in groups):
        keys = changed_keys & group.keys()
        rows.update(zip(keys, _with_health(store, [group[key] for key in keys]), strict=True))
    watch = tuple(map(folded, (*_keys(key_prefixes, names), *extra_watch)))
    return ChangedRows(store.index_of(watch), watch, rows)


def _health(store: Store, rows: list[ServiceInstance], passing: bool, *watch: WatchKey) -> ReadResult:
    parts = health_parts(store, _with_tagged_addresses(store, rows))
    return store.result(scan_of(parts, _join_passing if passing else join_health), *watch)


def _join_passing(parts: Iterable[HealthParts]) -> list[InstanceHealth]:
    return _only_passing(join_health(parts))


def _only_passing(instances: list[InstanceHealth]) -> list[InstanceHealth]:
    return [item for item in instances if all(check.status == PASSING for check in item.checks)]


def _with_health(store: Store, rows: list[ServiceInstance]) -> list[InstanceHealth]:
    return join_health(health_parts(store, _with_tagged_addresses(store, rows)))


def health_node(store: Store, node: str) -> ReadResult:
    """All checks on a node."""
    node = store.nodes.spellings.find(node)
    return store.result(list(sorted_checks(store.checks.by_node.get(node))), ("node-checks", node))


def health_checks(store: Store, service: str) -> ReadResult:
    """The checks of a service's instances."""
    names = store.services.spellings.of(service)
    rows = [check for name in names for check in sorted_checks(store.checks.by_service.get(name))]
    return store.result(rows, *_keys(("service-checks",), names))


def health_state(store: Store, state: str = "any") -> ReadResult:
    """All checks in the given state; ``any`` matches every state."""
    checks, watch = _checks_in_state(store, state)
    if len(checks) <= SORTED_CHECKS_MAX:
        return store.result(list(sorted_checks(checks)), watch)
    runs = [block.rows for block in store.checks.order.between()]
    if state == "any":
        return store.result(Scan(lambda: runs, runs), watch)
    inputs = runs if 2 * len(checks) > len(store.checks.rows) else None
    return store.result(Scan(lambda: ([row for row in run if row.status == state] for run in runs), inputs), watch)


def _checks_in_state(store: Store, state: str) -> tuple[dict[CheckKey, Check], WatchKey]:
    if state == "any":
        return store.checks.rows, ("checks",)
    return store.checks.by_status.get(state, {}), ("check-state", state)


def _keys(key_prefixes: tuple[str, ...], names: tuple[str, ...]) -> list[WatchKey]:
    return [(prefix, key) for key in dict.fromkeys(map(name_key, names)) for prefix in key_prefixes]


def _instances_named(
    groups: dict[str, dict[InstanceKey, ServiceInstance]], names: tuple[str, ...]
) -> list[ServiceInstance]:
    """Return the instances registered under these spellings of a name."""
    if len(names) == 1:
        return _in_order(groups.get(names[0]))
    return _in_order({key: row for name in names for key, row in groups.get(name, {}).items()})


def health_agents(store: Store) -> ReadResult:
    """The ``serfHealth`` check of each node that runs an agent. Other nodes have none."""
    rows = store.checks.rows
    checks = [rows[key] for node in sorted(store.nodes.rows) if (key := (node, SERF_HEALTH)) in rows]
    return store.result(checks, ("checks",), ("nodes",))


def _in_order(rows: dict[InstanceKey, ServiceInstance] | None) -> list[ServiceInstance]:
    if not rows:
        return []
    if len(rows) == 1:
        return list(rows.values())
    return [rows[key] for key in sorted(rows, key=itemgetter(1, 0))]


def _tagged(rows: list[ServiceInstance], tags: Iterable[str]) -> list[ServiceInstance]:
    required = {tag.lower() for tag in tags}
    if not required:
        return rows
    return [row for row in rows if required <= {tag.lower() for tag in row.tags}]
