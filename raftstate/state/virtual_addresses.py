"""The virtual address of each service in the mesh, assigned and released as services come and go.

A service has an address in 240.0.0.0/4 while it has a sidecar, a terminating gateway, or a router, splitter or
resolver.

Consul counts addresses up and reuses the freed ones, so an app that has cached an address can reach another service.
Here, an address is derived from a hash of the service's name. A service that returns therefore gets its old address,
also after a restore. A new service takes a given released address with a probability of 1 in 250 million. The table
resolves collisions: a service keeps its address for as long as it exists.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import Any, override

from msgspec.structs import replace

from raftstate.entries.destination import stored_destination
from raftstate.entries.transparent import transparent_proxy_of
from raftstate.model.proxy.transparent import (
    AMBIGUOUS,
    NAMESPACE_NOTE,
    REGISTERED_ADDRESS,
    TAGGED_ADDRESS,
    DirectInstance,
    MeshService,
    candidate_addresses,
    extra_address_problem,
    instance_on_node,
)
from raftstate.model.rows.catalog import CRITICAL, KIND_TYPICAL, SERF_HEALTH, ServiceInstance
from raftstate.model.rows.ports import PORTS_MAX, port_name_problem
from raftstate.model.values.address import is_ip
from raftstate.model.values.clusters import qualified_name
from raftstate.model.values.name_case import name_key
from raftstate.state import levels
from raftstate.state.catalog_tables import destination_of
from raftstate.state.changes import WatchKey
from raftstate.state.commands import SetClusterIpRoutes, SetManualAddresses
from raftstate.state.external import KIND as TERMINATING_GATEWAY
from raftstate.state.external import gateways_to
from raftstate.state.kubernetes.mesh_names import with_mesh_names
from raftstate.state.kubernetes.routes import with_routes
from raftstate.state.kubernetes.selection import Selection
from raftstate.state.linked_trust import LINK_KEYS, LINKED_TRUST, trusted_rows
from raftstate.state.port_tables import forget_ports, update_ports
from raftstate.state.recent import InstanceKey
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.stored_names import NEW_DEFAULTS_KEY, find_entry
from raftstate.state.table import Group, Table, UndoLog, in_order

ADDRESSES = ("virtual-addresses",)
"""The watch key that every change of the table triggers."""
MANUAL_ADDRESSES_MAX = 64
"""The limit applies separately to a service's registered addresses."""
_CHAIN_KINDS = ("service-resolver", "service-router", "service-splitter")
_SERVICE_KINDS = ("service-defaults", *_CHAIN_KINDS)
_GLOBAL_KINDS = ("proxy-defaults", TERMINATING_GATEWAY)


class VirtualAddresses(Table[str, MeshService]):
    """The services of the mesh, by name in lower case."""

    name, row_type, keyed_by, since_level = "virtual-addresses", MeshService, "key", 2

    def __init__(self, undo_log: UndoLog) -> None:
        super().__init__(undo_log)
        self.by_address: dict[str, dict[str, MeshService]] = {}

    @override
    def groups(self, row: MeshService) -> Iterable[Group[str, MeshService]]:
        return [(self.by_address, address) for address in (row.address, *row.manual_addresses)]


def track_services(step: Step, command: Any) -> None:
    """Update the rows of the services that a command has touched."""
    names, affects_all = set(), getattr(command, "key", None) == levels.KEY
    for key in step.marks:
        if key[0] in ("service", "connect"):
            names.add(key[1])
        elif key[0] == "config":
            affects_all = affects_all or key[1] in _GLOBAL_KINDS
            if key[1] in _SERVICE_KINDS:
                names.add(key[2])
            elif key == NEW_DEFAULTS_KEY and levels.rules_of(step.store).can_ignore_case:
                affects_all = True  # entries may now apply to other spellings
    if affects_all:
        update_all(step)
    elif names and levels.rules_of(step.store).assigns_virtual_addresses:
        for name in sorted(names):
            _update(step, name)


def update_all(step: Step) -> None:
    """Update the rows of all services, if every server knows the table."""
    store = step.store
    if not levels.rules_of(store).assigns_virtual_addresses:
        return
    names = {*store.services.by_name, *store.services.by_destination}
    names.update(row.name for row in store.of(VirtualAddresses).rows.values())
    for (kind, name), row in store.config_entries.rows.items():
        if kind in _SERVICE_KINDS:
            names.add(name)
        elif kind == TERMINATING_GATEWAY:
            names.update(str(item.get("Name", "")) for item in row.entry.get("Services") or ())
    for name in sorted(names - {"", "*"}):
        _update(step, name)


def _update(step: Step, name: str) -> None:
    table = step.store.of(VirtualAddresses)
    old = table.rows.get(name_key(name))
    row = _describe(step.store, name, old)
    if old is not None and old.name != name:  # the first spelling wins
        row = _describe(step.store, old.name, old) or row
    if row is None and old is not None and old.manual_addresses:
        row = MeshService(old.name, "", outside_mesh=True)  # keep what an operator has assigned
    if row is None:
        step.remove(table, name_key(name), ADDRESSES)
        forget_ports(step, name)
        return
    if (ports := update_ports(step, name)) is not None:
        row = replace(row, ports=tuple(sorted(ports.names))[:PORTS_MAX])
    if old is None:
        address = next(item for item in candidate_addresses(row.key) if item not in table.by_address)
        step.put(table, replace(row, address=address), ADDRESSES)
    else:
        row = replace(row, address=old.address, manual_addresses=old.manual_addresses, routes=old.routes)
        step.put(table, row, ADDRESSES)


def _describe(store: Store, name: str, old: MeshService | None) -> MeshService | None:
    """Return a service's row without its addresses; None if the service cannot be called through the mesh."""
    services, entries = store.services, store.config_entries.rows
    spellings = [item for item in services.destination_spellings.of(name) if item in services.by_destination]
    if name_key(name) in spellings and levels.rules_of(store).lower_case_takes_address:
        name = name_key(name)  # apps resolve names in lower case
    elif spellings and name not in spellings:
        name = spellings[0]
    has_endpoints = bool(spellings or gateways_to(store, name)[0])
    defaults = find_entry(store, "service-defaults", name)
    destination = stored_destination(defaults.entry) if defaults is not None and has_endpoints else None
    # Otherwise its name would resolve to its real addresses when the last sidecar stops, bypassing its intentions.
    is_permissive = defaults is not None and defaults.entry.get("MutualTLSMode") == "permissive"
    had_sidecars = bool(spellings)
    if not spellings and old is not None and old.had_sidecars and not is_permissive:
        had_sidecars = any(item in services.by_name for item in services.spellings.of(name))
    is_in_mesh = has_endpoints or had_sidecars
    if not is_in_mesh and not any(find_entry(store, kind, name) for kind in _CHAIN_KINDS):
        return None
    # Clients call a gateway's listeners, not its proxy.
    instances = services.by_name.get(name)
    if instances and name in services.gateways:
        return None
    settings = (defaults, entries.get(("proxy-defaults", "global")))
    is_direct = any(transparent_proxy_of(row.entry).dialed_directly for row in settings if row is not None)
    row = MeshService(
        name,
        "",
        outside_mesh=not is_in_mesh and bool(instances),
        had_sidecars=had_sidecars,
        hosts=tuple(host.lower().rstrip(".") for host in destination.addresses) if destination else (),
        port=destination.port if destination else 0,
        dialed_directly=bool(spellings) and (is_direct or name in services.dialed_directly),
    )
    if not had_sidecars or not levels.rules_of(store).remembers_sidecar_addresses:
        return row
    registered_direct = name in services.dialed_directly
    addresses = _registered_addresses(services.with_virtual_address.get(row.key, {}).values())
    if old is not None and not spellings:  # what the sidecars have registered applies until one returns
        registered_direct, addresses = old.registered_direct, addresses or old.registered_addresses
    return replace(
        row,
        dialed_directly=is_direct or registered_direct,
        registered_direct=registered_direct,
        registered_addresses=addresses,
        ports=old.ports if old is not None and not spellings else _served_port_names(store, name),
    )


def _served_port_names(store: Store, name: str) -> tuple[str, ...]:
    """Return `MeshService.ports` as servers of 0.5.0 derive it, which have no port tables."""
    rows = store.services.declaring_ports.get(name_key(name), {}).values()
    lists = {row.proxy.local_service_ports or () for row in rows if row.proxy and destination_of(row) == name}
    return tuple(sorted({item.name for ports in lists for item in ports}))[:PORTS_MAX]


def _registered_addresses(instances: Iterable[ServiceInstance]) -> tuple[str, ...]:
    tagged = (row.tagged_addresses[REGISTERED_ADDRESS] for row in instances)
    hosts = {str(item.get("Address")) for item in tagged if isinstance(item, dict)}
    return tuple(sorted({_canonical(host) for host in hosts if not extra_address_problem(host)}))[
        :MANUAL_ADDRESSES_MAX
    ]


def _canonical(host: str) -> str:
    return str(ip_address(host)) if is_ip(host) else host


def set_manual(step: Step, command: SetManualAddresses) -> dict[str, Any]:
    """Replace a service's manual addresses, taking them away from other services."""
    table = step.store.of(VirtualAddresses)
    if len(command.addresses) > MANUAL_ADDRESSES_MAX:
        raise Refused(INVALID, f"a service can have at most {MANUAL_ADDRESSES_MAX} manual virtual IPs")
    addresses = tuple(sorted(set(map(_manual_address, command.addresses))))
    row = table.rows.get(name_key(command.service))
    if row is None:
        return {"Found": False, "UnassignedFrom": []}
    owners = in_order(
        {key: other for item in addresses for key, other in table.by_address.get(item, {}).items() if key != row.key}
    )
    for other in owners:
        kept = tuple(address for address in other.manual_addresses if address not in addresses)
        step.put(table, replace(other, manual_addresses=kept), ADDRESSES)
    step.put(table, replace(row, manual_addresses=addresses), ADDRESSES)
    for item in (row, *owners):
        _update(step, item.name)
    return {"Found": True, "UnassignedFrom": [other.name for other in owners]}


def _manual_address(text: str) -> str:
    if problem := extra_address_problem(text):
        raise Refused(INVALID, f"manual virtual IP {text[:80]!r} {problem}")
    return _canonical(text)


def set_routes(step: Step, command: SetClusterIpRoutes) -> bool:
    """Replace one cluster's routes to a service. They are deleted with the service's row."""
    for route in command.routes:
        if route.cluster != command.cluster or not 1 <= route.port <= 65535:
            raise Refused(INVALID, "each route needs the same Cluster as the request, and a Port from 1 to 65535")
        if route.namespace or route.is_pod:
            raise Refused(INVALID, "only the servers set a route's Namespace and IsPod: leave them out")
        if route.mesh_name or route.chain_port is not None:
            raise Refused(INVALID, "only the servers set a route's MeshName and ChainPort: leave them out")
        if route.port_name and (problem := port_name_problem(route.port_name)):
            raise Refused(INVALID, problem)
    own = [replace(route, address=_manual_address(route.address)) for route in command.routes]
    table = step.store.of(VirtualAddresses)
    if (row := table.rows.get(name_key(command.service))) is not None:
        routes = [route for route in row.routes if route.cluster != command.cluster] + own
        step.put(table, replace(row, routes=tuple(sorted(routes, key=lambda route: route.cluster))), ADDRESSES)
    return row is not None


def with_tagged_address(store: Store, row: ServiceInstance, name: str = "") -> ServiceInstance:
    """Return an instance as queries show it: a sidecar or a native instance has its service's virtual address.

    With the service's ``name``, any other instance has it too.
    """
    service = store.of(VirtualAddresses).rows.get(name_key(name or destination_of(row)))
    if service is None:
        return row
    address = {"Address": service.address, "Port": row.port}
    return replace(row, tagged_addresses={**row.tagged_addresses, TAGGED_ADDRESS: address})


def list_all(store: Store) -> ReadResult:
    """The services of the mesh with their addresses, sorted by name, then those imported from peers."""
    rows = in_order(store.of(VirtualAddresses).rows)
    watch: list[WatchKey] = [ADDRESSES]
    direct = {row.key: list(_direct_instances(store, row, watch)) for row in rows if row.dialed_directly}
    claims = Counter((item.address, item.port) for instances in direct.values() for item in instances)
    for number, row in enumerate(rows):
        if row.dialed_directly:
            watch += [("connect", row.name), ("service", row.name), ("config", "service-defaults", row.name)]
            watch += {("port", str(item.port)) for item in direct[row.key]}
            instances = [
                DirectInstance(AMBIGUOUS, item.address, item.port) if claims[item.address, item.port] > 1 else item
                for item in direct[row.key]
            ]
            rows[number] = replace(
                row,
                instances=tuple(item for item in instances if not item.port_name),
                instance_ports=tuple(item for item in instances if item.port_name),
            )
    selection = Selection(store)
    rows = with_routes(selection, with_mesh_names(selection, rows))
    rows = _with_registered_addresses(rows)
    return store.result([*rows, *_imported(store)], *watch, *sorted(selection.watch), LINKED_TRUST, *LINK_KEYS)


def _with_registered_addresses(rows: list[MeshService]) -> list[MeshService]:
    """Sort the registered addresses into manual and ambiguous ones.

    A registration cannot take a ClusterIP, or another service's manual address, ``Destination`` or directly dialed
    address.
    """
    claims = Counter(address for row in rows for address in row.registered_addresses)
    owners: dict[str, set[str]] = {}
    for row in rows if claims else ():
        for host in (*row.manual_addresses, *map(_canonical, row.hosts), *(item.address for item in row.instances)):
            owners.setdefault(host, set()).add(row.key)
        for route in row.routes:  # not even the same service, because the address would reach all of its instances
            owners.setdefault(route.address, set()).add("")

    def resolved(row: MeshService) -> MeshService:
        free = [item for item in row.registered_addresses if owners.get(item, set()) <= {row.key}]
        free = [item for item in free if item not in row.manual_addresses]
        return replace(
            row,
            manual_addresses=(*row.manual_addresses, *(item for item in free if claims[item] == 1)),
            ambiguous_addresses=tuple(item for item in free if claims[item] > 1),
        )

    return [resolved(row) if row.registered_addresses else row for row in rows]


def _imported(store: Store) -> Iterator[MeshService]:
    """Yield the services that peers export. The hash includes the peering's ID, so that a peer cannot choose a name
    that takes the address of another peer's service."""
    table, peers = store.of(VirtualAddresses), [row for row in trusted_rows(store) if row.exported_services]
    taken, keys = set(table.by_address if peers else ()), set(table.rows if peers else ())
    for peer in sorted(peers, key=lambda row: row.create_index):
        for name in (qualified_name(service, peer.cluster) for service in peer.exported_services):
            if name_key(name) not in keys:
                candidates = candidate_addresses(f"{peer.link_id} {name_key(name)}")
                address = next(item for item in candidates if item not in taken)
                taken.add(address)
                keys.add(name_key(name))
                yield MeshService(name, address, imported=True)


def _direct_instances(store: Store, service: MeshService, watch: list[WatchKey]) -> Iterator[DirectInstance]:
    """Yield a service's instances, and extend ``watch``. Those without a sidecar are included, so that calls fail."""
    services = store.services
    sidecars = {
        (row.node, row.proxy.destination_service_id if row.proxy is not None else row.id): row
        for row in in_order(services.by_destination.get(service.name, {}))
    }
    apps = {key: services.rows[key] for key in sidecars if key in services.rows}
    defaults = find_entry(store, "service-defaults", service.name, watch.append)
    if defaults is None or defaults.entry.get("MutualTLSMode") != "permissive":
        taken = {_endpoint(store, app) for app in apps.values()}
        for name in services.spellings.of(service.name):
            for app in in_order(services.by_name.get(name, {})):
                if app.kind == KIND_TYPICAL and _endpoint(store, app) not in taken:
                    apps[app.node, app.id] = app
    ids = Counter(id for _, id in apps)
    if len({_endpoint(store, app) for app in apps.values()}) < len(apps):
        watch.append(("health", service.name))
        apps = _without_replaced(store, apps)
    for key, app in apps.items():
        if app.port:
            id = instance_on_node(app.id, app.node) if ids[app.id] > 1 else app.id
            is_shadowed = key in sidecars and _is_shadowed(store, app, sidecars[key])
            yield DirectInstance(AMBIGUOUS if is_shadowed else id, *_endpoint(store, app))
            others = (item for item in app.ports or () if not item.default)
            yield from (DirectInstance(id, _endpoint(store, app)[0], item.port, item.name) for item in others)


def _without_replaced(store: Store, apps: dict[InstanceKey, ServiceInstance]) -> dict[InstanceKey, ServiceInstance]:
    """Omit the instances of failed nodes whose address and port an instance on another node has taken over."""
    alive = {key for key, app in apps.items() if not _has_failed(store, app.node)}
    taken = {_endpoint(store, apps[key]) for key in alive}
    return {key: app for key, app in apps.items() if key in alive or _endpoint(store, app) not in taken}


def _has_failed(store: Store, node: str) -> bool:
    check = store.checks.rows.get((node, SERF_HEALTH))
    return check is not None and check.status == CRITICAL


def _endpoint(store: Store, app: ServiceInstance) -> tuple[str, int]:
    return _canonical(app.address or store.nodes.rows[app.node].address), app.port


def _is_shadowed(store: Store, app: ServiceInstance, sidecar: ServiceInstance) -> bool:
    """Whether an app runs in a network namespace, and a service outside the mesh has its address and port."""
    checks = store.checks.by_instance.get((sidecar.node, sidecar.id), {})
    if not any(check.notes.startswith(NAMESPACE_NOTE) for check in checks.values()):
        return False
    table, endpoint = store.of(VirtualAddresses).rows, _endpoint(store, app)
    others = (
        table.get(name_key(row.service))
        for row in store.services.by_node[app.node].values()
        if row.kind == KIND_TYPICAL and row.port == app.port and _endpoint(store, row) == endpoint
    )
    return any(service is None or service.outside_mesh for service in others)
