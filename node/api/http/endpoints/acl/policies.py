"""``/v1/acl/policy…`` and ``/v1/acl/role…``."""

from collections.abc import Sequence

from aiohttp import web

from node.api.http.endpoints.acl.crud import ObjectType, add_endpoints, policy_names, when_enabled
from node.api.http.endpoints.acl.shapes import (
    PolicyBody,
    RoleBody,
    policy_from_body,
    policy_row,
    role_from_body,
    role_row,
)
from node.api.http.requests.context import ACL_READ, ACL_WRITE, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.acl import PolicyRow, RoleRow
from raftstate.model.rows.acl import Policy, Role
from raftstate.state import commands as c

routes = Routes("policies", when_enabled, read=ACL_READ, write=ACL_WRITE)


async def _policy_and_secret(ctx: Context, body: PolicyBody, id: str, old: Policy | None) -> tuple[Policy, str]:
    if not body.name:
        raise BadRequest("Invalid Policy: no Name is set")
    return policy_from_body(id, body), ""


async def _policies(ctx: Context, request: web.Request, rows: Sequence[Policy], is_list: bool) -> list[PolicyRow]:
    return [policy_row(row, listed=is_list) for row in rows]


async def _role_and_secret(ctx: Context, body: RoleBody, id: str, old: Role | None) -> tuple[Role, str]:
    if not body.name:
        raise BadRequest("Invalid Role: no Name is set")
    return role_from_body(id, body, await policy_names(ctx)), ""


async def _roles(ctx: Context, request: web.Request, rows: Sequence[Role], is_list: bool) -> list[RoleRow]:
    names = await policy_names(ctx)
    policy = request.query.get("policy", "").lower() if is_list else ""
    return [role_row(row, names) for row in rows if policy in ("", *row.policies)]


add_endpoints(
    routes,
    ObjectType(
        "policy",
        "policies",
        Policy,
        PolicyBody,
        PolicyRow,
        from_body=_policy_and_secret,
        render=_policies,
        upsert=c.UpsertPolicy,
        delete=c.DeletePolicy,
        readable_by_name=True,
    ),
    listing="All policies, without their rules",
    deletion="Delete a policy: its tokens lose the permissions that it granted",
)
add_endpoints(
    routes,
    ObjectType(
        "role",
        "roles",
        Role,
        RoleBody,
        RoleRow,
        from_body=_role_and_secret,
        render=_roles,
        upsert=c.UpsertRole,
        delete=c.DeleteRole,
        readable_by_name=True,
    ),
    listing="All roles; ``?policy=`` filters by policy",
    deletion="Delete a role: its tokens lose the permissions that it granted",
)
