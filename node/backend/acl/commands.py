"""The permissions that each command needs, checked wherever a handler writes.

Source: the "ACL required" tables of Consul's API pages. Some depend on the stored state: replacing or removing a
service requires the permission for the name under which it is registered.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, TypeGuard

from node.backend.acl.catalog_sync import is_plain, or_catalog_sync
from node.backend.acl.permissions import BELOW, Permission, intention_permission, node_write, service_write
from node.backend.acl.secret_keys import secret_permissions
from node.backend.acl.stored_rows import StoredRows
from node.backend.fairness.scheduler import batches
from raftstate.acl import LIST, READ, WRITE
from raftstate.entries import INTENTIONS, KINDS, BadEntry, check_entry
from raftstate.entries.checks import read_entry
from raftstate.entries.extensions import adds_exemption
from raftstate.entries.kinds.service_intentions import SourceSchema
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.intention import ALLOW, AUDIT, MODE_KEY, Intention
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.values.name_case import ANY_CASE_KINDS
from raftstate.model.values.pods import SYNC_PREFIX
from raftstate.state import commands as c
from raftstate.state.catalog_tables import destination_of
from raftstate.state.command_nodes import nodes_in, with_nodes
lazy from raftstate.state.families import write_permission

Lookup = Callable[[Any, StoredRows], Awaitable[list[Permission]]]
_KEY_WRITES = (c.KVSet, c.KVDelete, c.KVCas, c.KVLock, c.KVUnlock)


async def required_permissions(command: Any, stored: StoredRows) -> tuple[Permission, ...]:
    """Return the permissions that a command needs. An unknown command needs all permissions."""
    if (static := STATIC_PERMISSIONS.get(type(command))) is not None:
        return static(command)
    lookup = STATE_DEPENDENT_PERMISSIONS.get(type(command))
    if lookup is None:
        permission = write_permission(type(command))
        return (
            (Permission(permission, WRITE),)
            if permission
            else (Permission("acl", WRITE), Permission("operator", WRITE))
        )
    return tuple(await lookup(command, stored))


def config_permission(kind: str, name: str, access: int) -> Permission | None:
    """Return the permission for reading or writing a configuration entry; None if it needs none."""
    record = KINDS.get(kind)
    if record is None:
        return Permission("operator", access)
    match record.read if access == READ else record.write:
        case "anyone":
            return None
        case "service":
            return Permission("service", access, name)
        case "intentions":
            return intention_permission(name, access)
        case resource:
            return Permission(resource, access)


def _in_both_spellings(lookup: Lookup) -> Lookup:
    """ACL rules match exact names. So a write that reaches a node by another spelling needs both permissions."""

    async def in_both(command: Any, stored: StoredRows) -> list[Permission]:
        permissions = await lookup(command, stored)
        spellings = {name: await stored.spelling_of_node(name) for name in dict.fromkeys(nodes_in(command))}
        if any(name != other for name, other in spellings.items()) and await stored.ignores_case():
            permissions += await lookup(with_nodes(command, spellings), stored)
        return permissions

    return in_both


@_in_both_spellings
async def _catalog_register(command: c.CatalogRegister, stored: StoredRows) -> list[Permission]:
    node = command.node.node
    existing = await stored.node(node)
    permissions = []
    if not (existing and (command.skip_node_update or _same_node(existing, command.node))):
        permissions.append(node_write(node))
    if command.external and command.node.id:
        current_name = await stored.query("catalog.node_name", {"id": command.node.id})
        if current_name and await _is_rename(current_name, node, stored):
            permissions.append(node_write(current_name).reported_as(node_write(command.node.id)))
    if command.service is not None:
        permissions += await _service_permissions(node, command.service, stored)
    return permissions + await _checks_permissions(node, command.checks, stored, command.service)


async def _is_rename(current_name: str, node: str, stored: StoredRows) -> bool:
    if current_name == node:
        return False
    return not (await stored.ignores_case() and current_name == await stored.spelling_of_node(node))


def _same_node(existing: Node, node: Node) -> bool:
    return (existing.address, dict(existing.tagged_addresses), dict(existing.meta)) == (
        node.address,
        dict(node.tagged_addresses),
        dict(node.meta),
    ) and node.id in ("", existing.id)


def registration_permissions(service: ServiceInstance, registered_name: str = "") -> list[Permission]:
    """Return the permissions for registering an instance, through any endpoint.

    They cover its own name, the destination service if it is a proxy, and ``registered_name``, under which its ID is
    currently registered.
    """
    names = dict.fromkeys((service.service, destination_of(service)))
    permissions = [service_write(name) for name in names if name]
    if registered_name and registered_name not in names:
        permissions.append(service_write(registered_name).reported_as(service_write(service.id)))
    return permissions


async def _service_permissions(node: str, service: ServiceInstance, stored: StoredRows) -> list[Permission]:
    return registration_permissions(service, *await _stored_name(node, service.id, stored))


async def _stored_name(node: str, service_id: str, stored: StoredRows) -> tuple[str, ...]:
    row = await stored.instance(node, service_id)
    return (row.service,) if row is not None else ()


async def _checks_permissions(
    node: str, checks: Iterable[Check], stored: StoredRows, instance: ServiceInstance | None = None
) -> list[Permission]:
    """Return the permissions for registering checks on one node.

    A service check needs the service's permission and a node check needs the node's. The same applies to any check
    that it replaces. ``instance`` is registered together with the checks.
    """
    permissions: dict[Permission, None] = {}
    for check in checks:
        names = await _stored_name(node, check.service_id, stored) if check.service_id else ()
        if instance is not None and instance.id == check.service_id:
            names = (instance.service,)
        check_node = check.node or node
        replaced_check = await stored.check(check_node, check.check_id) if await stored.node(node) else None
        replaced_name = replaced_check.service_name if replaced_check else None
        by_id = service_write(check.service_id)
        permissions |= {service_write(name).reported_as(by_id): None for name in names}
        if replaced_name and replaced_name not in names:
            permissions[service_write(replaced_name).reported_as(service_write(check.check_id))] = None
        if not (names or replaced_name) or not check.service_id or replaced_name == "":
            permissions[node_write(check_node)] = None
    return list(permissions)


async def _register_service(command: c.RegisterService, stored: StoredRows) -> list[Permission]:
    return await _service_permissions(command.service.node, command.service, stored)


async def _register_check(command: c.RegisterCheck, stored: StoredRows) -> list[Permission]:
    return await _checks_permissions(command.check.node, (command.check,), stored)


async def _deregister_service(command: c.DeregisterService, stored: StoredRows) -> list[Permission]:
    names = await _stored_name(command.node, command.service_id, stored)
    # The permission for the node suffices: its agent removes services that are no longer registered with it.
    node = node_write(command.node)
    return [Permission("service", WRITE, name, alternative=node, hidden_as=node) for name in names] or [node]


async def _deregister_check(command: c.DeregisterCheck, stored: StoredRows) -> list[Permission]:
    node = node_write(command.node)
    permissions = await check_permissions(command.node, command.check_id, stored)
    return [
        Permission(permission.resource, permission.access, permission.name, alternative=node, hidden_as=node)
        for permission in permissions
    ]


async def check_permissions(node: str, check_id: str, stored: StoredRows) -> list[Permission]:
    """Return the permissions for changing a registered check."""
    row = await stored.check(node, check_id)
    return [service_write(row.service_name) if row is not None and row.service_name else node_write(node)]


async def _upsert_intention(command: c.UpsertIntention, stored: StoredRows) -> list[Permission]:
    row = command.intention
    if command.resolve:
        own = await _destination(stored, row.destination_name, row.destination_service)
    else:  # the name is a service name, even if it is also an instance ID
        own = intention_permission(row.destination_service or row.destination_name.partition(":")[0], WRITE)
    permissions = [own]
    if _can_deny(row):
        permissions += await _to_deny_other_spellings(own.name, stored)
    existing = await stored.query("intentions.get", {"id": row.id}) if row.id and command.resolve else None
    if existing:  # an intention that moves needs the permissions for both destinations
        permissions.append(await _destination(stored, existing["DestinationName"], existing["DestinationService"]))
    return list(dict.fromkeys(permissions))


async def _set_entry_jwt(command: c.SetEntryJwt, stored: StoredRows) -> list[Permission]:
    others = await _to_deny_other_spellings(command.service, stored) if command.jwt else []
    return [intention_permission(command.service, WRITE), *others]


def _requires_jwt(jwt: JwtRequirement | None) -> bool:
    """An empty requirement clears the stored one."""
    return jwt not in (None, JwtRequirement())


def _can_deny(rule: Intention | SourceSchema) -> bool:
    return bool(rule.action != ALLOW or rule.permissions or _requires_jwt(rule.jwt) or rule.ports)


def _entry_can_deny(command: c.SetConfigEntry) -> bool:
    try:
        normalized = check_entry(INTENTIONS, command.name, command.entry)
    except BadEntry:
        return True
    entry = read_entry(INTENTIONS, command.name, normalized)
    return _requires_jwt(entry.jwt) or any(map(_can_deny, entry.sources or ()))


async def _to_deny_other_spellings(destination: str, stored: StoredRows) -> list[Permission]:
    """A denial applies to every spelling of its destination, so it needs the permission for each registered one."""
    others = await stored.spellings_of_service(destination) - {destination}
    return [intention_permission(name, WRITE) for name in sorted(others)]


async def _delete_intention(command: c.DeleteIntention, stored: StoredRows) -> list[Permission]:
    if command.id:
        existing = await stored.query("intentions.get", {"id": command.id})
        if not existing:
            return [intention_permission("*", READ)]
        permission = await _destination(stored, existing["DestinationName"], existing["DestinationService"])
        return [permission.reported_as(intention_permission(command.id, WRITE))]
    return [await _destination(stored, command.destination, "")]


async def _destination(stored: StoredRows, name: str, service: str) -> Permission:
    """An intention needs the permission for its destination service, even if it names an instance."""
    if not service and name != "*":
        target = await stored.query("intentions.resolve", {"reference": name})
        service = target.get("Service") or ""
    return intention_permission(service or name, WRITE)


async def _set_config(command: c.SetConfigEntry | c.DeleteConfigEntry, stored: StoredRows) -> list[Permission]:
    permission = config_permission(command.kind, command.name, WRITE)
    permissions = [permission] if permission is not None else []
    others = await _other_spellings(command.kind, command.name, stored)
    permissions += [service_write(name) for name in others]
    if not isinstance(command, c.SetConfigEntry):
        return permissions
    to_deny = await _to_deny_other_spellings(command.name, stored) if command.kind == INTENTIONS else []
    if to_deny and _entry_can_deny(command):
        permissions += to_deny
    if command.kind not in KINDS:
        return permissions  # the state machine rejects it
    if _enables_audit_mode(command.entry):  # audit mode suspends the service's intentions
        permissions.append(intention_permission("*" if KINDS[command.kind].only_name else command.name, WRITE))
        permissions += [intention_permission(name, WRITE) for name in others]
    if command.kind == "service-defaults" and await _escapes_authorizer(command, stored):
        permissions.append(Permission("mesh", WRITE))
    if KINDS[command.kind].write == "service":  # a token with mesh-wide write access may route calls anywhere
        permissions += [Permission("service", READ, name) for name in _destinations(command)]
    return permissions


async def _escapes_authorizer(command: c.SetConfigEntry, stored: StoredRows) -> bool:
    """Whether ``service-defaults`` take calls away from the external authorization in ``proxy-defaults``."""
    shared = await stored.query("config.get", {"kind": "proxy-defaults", "name": "global"})
    if not shared:
        return False
    try:
        entry = check_entry(command.kind, command.name, command.entry)
    except BadEntry:
        return False  # the state machine rejects it
    before = await stored.query("config.get", {"kind": command.kind, "name": command.name})
    return adds_exemption(command.name, before, entry, shared)


async def _other_spellings(kind: str, name: str, stored: StoredRows) -> list[str]:
    """Return the other names that an entry affects: of the entry that it replaces, and of registered services."""
    if kind not in ANY_CASE_KINDS or not await stored.ignores_case():
        return []
    names = await stored.spellings_of_service(name)
    if replaced := await stored.query("config.get", {"kind": kind, "name": name}):
        names.add(replaced["Name"])
    return sorted(names - {name})


def _destinations(command: c.SetConfigEntry) -> list[str]:
    """Return the other services that an entry routes calls to."""
    try:
        entry = check_entry(command.kind, command.name, command.entry)
    except BadEntry:
        return []  # the state machine rejects it
    return sorted(set(KINDS[command.kind].references(entry)) - {command.name})


def _enables_audit_mode(entry: Mapping[str, Any]) -> bool:
    """Whether an entry's metadata, in any spelling, enables audit mode."""
    return any(isinstance(value, Mapping) and value.get(MODE_KEY) == AUDIT for value in entry.values())


@_in_both_spellings
async def _create_session(command: c.SessionCreate, stored: StoredRows) -> list[Permission]:
    return [Permission("session", WRITE, command.session.node)]


async def _session(command: c.SessionDestroy | c.SessionRenew, stored: StoredRows) -> list[Permission]:
    node = await stored.node_of_session(command.id)
    by_id = Permission("session", WRITE, command.id)
    return [] if node is None else [Permission("session", WRITE, node, hidden_as=by_id)]


async def _query(command: c.UpsertPreparedQuery | c.DeletePreparedQuery, stored: StoredRows) -> list[Permission]:
    """A prepared query needs the permission for its new and its previous name, or none if it is unnamed."""
    name = None
    id = ""
    match command:
        case c.UpsertPreparedQuery(query=query):
            name = query.rule_name
            id = query.id
        case c.DeletePreparedQuery():
            id = command.id
    permissions = [] if name is None else [Permission("query", WRITE, name)]
    existing = await stored.query("prepared_query.get", {"id": id})
    if existing and existing["Name"] != name and (existing["Name"] or existing["Template"]["Type"]):
        permissions.append(Permission("query", WRITE, existing["Name"], hidden_as=Permission("query", WRITE, id)))
    return permissions


async def _txn(command: c.Txn, stored: StoredRows) -> list[Permission]:
    return [permission for op in command.ops for permission in await txn_permissions(op, stored)]


_DELETES = frozenset({"delete", "delete-cas"})
_KV_READS = frozenset({"get", "get-or-empty", "get-tree", "check-index", "check-session", "check-not-exists"})


def reads_tree(op: c.TxnOp) -> TypeGuard[c.TxnKV]:
    """Whether an operation returns keys that it does not name, so that its results must be filtered."""
    return isinstance(op, c.TxnKV) and op.verb == "get-tree"


def list_permissions(op: c.TxnOp) -> list[Permission]:
    """Return what an operation also requires if ``acl.enable_key_list_policy`` is set."""
    return [Permission("key", LIST, op.key)] if reads_tree(op) else []


@_in_both_spellings
async def txn_permissions(op: c.TxnOp, stored: StoredRows) -> list[Permission]:
    """Return the permissions for one operation of a transaction."""
    match op:
        case c.TxnKV():
            if op.verb in _KV_READS:
                return [Permission("key", READ, op.key), *secret_permissions(op.key)]
            return [Permission("key", WRITE, op.key, BELOW if op.verb == "delete-tree" else "one")]
        case c.TxnNode():
            access = READ if op.verb == "get" else WRITE
            if op.node.node:
                return [Permission("node", access, op.node.node)]
            by_id = Permission("node", access, op.node.id)
            name = await stored.query("catalog.node_name", {"id": op.node.id})
            return [Permission("node", access, name, hidden_as=by_id) if name else by_id]
        case c.TxnService():
            names = await _stored_name(op.service.node, op.service.id, stored)
            if op.verb == "get":
                node = Permission("node", READ, op.service.node)
                return [Permission("service", READ, name, hidden_as=node) for name in names] or [node]
            service = op.service
            if op.verb in _DELETES:
                return await _deregister_service(c.DeregisterService(service.node, service.id), stored)
            if service.service:
                permissions = registration_permissions(service, *names)
                return or_catalog_sync(permissions, service.node) if is_plain(service) else permissions
            node = node_write(service.node)
            return [service_write(name).reported_as(node) for name in names] or [node]
        case c.TxnCheck():
            if op.verb == "get":
                permissions = await check_permissions(op.check.node, op.check.check_id, stored)
                node = Permission("node", READ, op.check.node)
                return [
                    Permission(permission.resource, READ, permission.name, hidden_as=node)
                    for permission in permissions
                ]
            if op.verb in _DELETES:
                return await _deregister_check(c.DeregisterCheck(op.check.node, op.check.check_id), stored)
            permissions = await _checks_permissions(op.check.node, (op.check,), stored)
            return or_catalog_sync(permissions, op.check.node)


async def _batch(command: c.Batch, stored: StoredRows) -> list[Permission]:
    permissions: dict[Permission, None] = {}
    async for changes in batches(command.changes):  # on the leader, the reads never yield to other work
        for change in changes:
            if isinstance(change.command, c.UpsertPolicy | c.DeletePolicy | c.UpsertRole | c.DeleteRole):
                permissions[Permission("acl", WRITE)] = None
            else:
                permissions |= dict.fromkeys(await required_permissions(change.command, stored))
    return list(permissions)


STATIC_PERMISSIONS: dict[type, Callable[[Any], tuple[Permission, ...]]] = {
    c.RegisterNode: lambda command: (node_write(command.node.node),),
    c.DeregisterNode: lambda command: (node_write(command.node),),
    c.RenameNode: lambda command: (node_write(command.node), node_write(command.name)),
    c.SetKubernetesPods: lambda command: (node_write(command.node),),
    c.SetKubernetesServices: lambda command: (
        node_write(SYNC_PREFIX + command.cluster),
        service_write(SYNC_PREFIX + command.cluster),
    ),
    c.SetClusterIpRoutes: lambda command: tuple(
        or_catalog_sync([Permission("mesh", WRITE)], SYNC_PREFIX + command.cluster)
    ),
    c.KVDeleteTree: lambda command: (Permission("key", WRITE, command.prefix, BELOW),),
    **dict.fromkeys(
        (c.SetCAConfig, c.Revoke, c.RevokeOnNode, c.Unrevoke), lambda command: (Permission("operator", WRITE),)
    ),
    **dict.fromkeys(_KEY_WRITES, lambda command: (Permission("key", WRITE, command.key),)),
}
"""The commands whose permissions depend only on the command."""
STATE_DEPENDENT_PERMISSIONS: dict[type, Lookup] = {
    c.RegisterService: _register_service,
    c.RegisterCheck: _register_check,
    c.CatalogRegister: _catalog_register,
    c.DeregisterService: _deregister_service,
    c.DeregisterCheck: _deregister_check,
    c.UpsertIntention: _upsert_intention,
    c.DeleteIntention: _delete_intention,
    c.SetEntryJwt: _set_entry_jwt,
    c.SessionCreate: _create_session,
    c.SessionDestroy: _session,
    c.SessionRenew: _session,
    c.Txn: _txn,
    c.SetConfigEntry: _set_config,
    c.DeleteConfigEntry: _set_config,
    c.Batch: _batch,
    c.UpsertPreparedQuery: _query,
    c.DeletePreparedQuery: _query,
}
"""The commands whose permissions also depend on the stored state."""
