"""The permissions required to register, update and deregister an agent's services and checks.

They are the same as in the catalog API, which can register the same things. In addition, an alias check requires
read access to its target.
"""

from collections.abc import Iterable

from aiohttp import web
from msgspec.structs import replace

from node.agent.agent import LocalAgent
from node.agent.registrations import unknown_check, unknown_service
from node.api.http.requests.context import Context, by_path
from node.api.http.requests.permit import deny_as_missing, may_read, operates_host, require_any_read
from node.backend.acl.commands import registration_permissions as row_permissions
from node.backend.acl.permissions import ALL, Permission, node_write, service_write
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition, sidecar_of
from raftstate.acl import READ
from raftstate.model.rows.catalog import KIND_CONNECT_PROXY, KIND_MESH_GATEWAY


def registration_permissions(agent: LocalAgent, definition: ServiceDefinition) -> list[Permission]:
    """Return the permissions needed to register a service: for its name, its sidecar, and any service it replaces.

    Anything that a gateway's process registers alongside the gateway needs only the gateway's permission.
    """
    existing = agent.local.services.get(definition.service_id())
    row = definition.to_row(agent.options.node)
    permissions = row_permissions(row, existing.row.service if existing is not None else "")
    for check in definition.all_checks():
        permissions += _replacement_permissions(agent, check) + _alias_permissions(agent, check)
    if (gateway := agent.local.gateway_of(row)) is not None:
        if gateway.row.kind == KIND_MESH_GATEWAY:  # its configuration lists every instance in the mesh
            permissions += [Permission(resource, READ, scope=ALL) for resource in ("service", "node")]
        proxy_write = service_write(row.service)
        gateway_write = service_write(gateway.row.service)
        return [
            gateway_write if replace(permission, hidden_as=None) == proxy_write else permission
            for permission in permissions
        ]
    sidecar = sidecar_of(definition, 0, "")
    return permissions if sidecar is None else permissions + registration_permissions(agent, sidecar)


def stream_permissions(agent: LocalAgent, definition: ServiceDefinition, *, is_replaced: bool) -> list[Permission]:
    """Return the permissions needed to open a sidecar's stream, which carries the key of its destination service.

    The stream registers a proxy, whatever kind the definition names. A replaced process gets the configuration of the
    registered sidecar instead.
    """
    permissions = registration_permissions(agent, replace(definition, kind=KIND_CONNECT_PROXY))
    registered = agent.local.services.get(definition.service_id())
    if is_replaced and registered is not None and (proxy := registered.definition.proxy) is not None:
        by_id = service_write(definition.service_id())
        permissions.append(service_write(proxy.destination_service_name).reported_as(by_id))
    return permissions


def check_permissions(agent: LocalAgent, definition: CheckDefinition) -> list[Permission]:
    """Return the permissions needed to register a check: write access to its service, or to the node."""
    service = agent.local.services.get(definition.service_id)
    permissions = (
        [service_write(service.row.service).reported_as(service_write(definition.service_id))] if service else []
    )
    if not definition.service_id:
        permissions.append(node_write(agent.options.node))
    return permissions + _replacement_permissions(agent, definition) + _alias_permissions(agent, definition)


def _replacement_permissions(agent: LocalAgent, definition: CheckDefinition) -> list[Permission]:
    """Return the permission needed to replace an existing check."""
    id = definition.check_id or definition.name
    if (existing := agent.local.checks.get(id)) is None:
        return []
    if not existing.row.service_name:
        return [node_write(agent.options.node)]
    return [service_write(existing.row.service_name).reported_as(service_write(id))]


def _alias_permissions(agent: LocalAgent, definition: CheckDefinition) -> list[Permission]:
    """Return the permissions needed to read the service or node that an alias check mirrors."""
    id = definition.alias_service
    node = definition.alias_node
    if node and node != agent.options.node:
        return [Permission("node", READ, node), *([Permission("service", READ, id)] if id else [])]
    target = agent.local.services.get(id)
    by_id = Permission("service", READ, id)
    return [Permission("service", READ, target.row.service, hidden_as=by_id)] if target is not None else []


def _service_in_path(ctx: Context, request: web.Request) -> Iterable[Permission]:
    if operates_host(request):
        return ()
    id = request.match_info["id"]
    existing = ctx.agent.local.services.get(id)
    if existing is not None:
        name = (ctx.agent.local.gateway_of(existing.row) or existing).row.service
        if may_read(request, "service", name):
            return (service_write(name),)
    require_any_read(request, "service")
    if existing is not None:
        deny_as_missing(request)
        raise unknown_service(id)
    for sidecar in ctx.agent.streams.leaving():  # it is no longer registered, but still acknowledges updates
        if sidecar.id == id:
            if not may_read(request, "service", sidecar.service):
                deny_as_missing(request)
                raise unknown_service(id)
            return (service_write(sidecar.service),)
    return ()


def _check_in_path(ctx: Context, request: web.Request) -> Iterable[Permission]:
    id = request.match_info["id"]
    existing = ctx.agent.local.checks.get(id)
    if existing is not None:
        service = existing.row.service_name
        node = ctx.agent.options.node
        if may_read(request, "service", service) if service else may_read(request, "node", node):
            return (service_write(service) if service else node_write(node),)
    require_any_read(request, "service", "node")
    if existing is not None:
        deny_as_missing(request)
        raise unknown_check(id)
    return ()


SERVICE_WRITE = by_path(_service_in_path)
CHECK_WRITE = by_path(_check_in_path)
"""Permission to change the local service or check whose ID is in the path. The handler rejects an unknown ID, and an
ID hidden by ACLs is treated as unknown.
"""
