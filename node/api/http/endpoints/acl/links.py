"""Looks up the policies and roles that a token links to, without reading all of them."""

from collections.abc import Sequence

from node.api.http.endpoints.acl.crud import policy_names, role_names
from node.api.http.endpoints.acl.shapes import Link, TokenBody, resolve_links
from node.api.http.requests.context import Context
from node.backend.state_reads.read_ahead import Query, ReadAhead
from raftstate.model.rows.acl import Token

SINGLE_READS_MAX = 7
"""For more links of one kind, all its rows are read."""
POLICY = "Policy"
ROLE = "Role"
type LinkIds = tuple[tuple[str, ...], tuple[str, ...]]
"""Those of policies, and those of roles."""


def link_queries(token: Token) -> list[Query]:
    """Return the queries that `linked_names` runs."""
    return [*_queries(POLICY, _links(token.policies)), *_queries(ROLE, _links(token.roles))]


async def linked_names(ctx: Context, token: Token) -> tuple[dict[str, str], dict[str, str]]:
    """Return the names of a token's policies and of its roles, by ID."""
    with ReadAhead.with_read(link_queries(token)):
        return await _names(ctx, POLICY, _links(token.policies)), await _names(ctx, ROLE, _links(token.roles))


async def resolved_links(ctx: Context, body: TokenBody) -> LinkIds:
    """Return the IDs of a request's policies and of its roles. Raises BadRequest if one does not exist."""
    policies = body.policies or ()
    roles = body.roles or ()
    with ReadAhead.with_read([*_queries(POLICY, policies), *_queries(ROLE, roles)]):
        policy_ids = resolve_links(POLICY, policies, await _names(ctx, POLICY, policies))
        return policy_ids, resolve_links(ROLE, roles, await _names(ctx, ROLE, roles))


def given_links(body: TokenBody) -> LinkIds | None:
    """Like `resolved_links`, but the IDs may not exist. None if a link has no ID."""
    policies = tuple(dict.fromkeys(link.id.lower() for link in body.policies or ()))
    roles = tuple(dict.fromkeys(link.id.lower() for link in body.roles or ()))
    return (policies, roles) if all((*policies, *roles)) else None


def _links(ids: Sequence[str]) -> list[Link]:
    return [Link(id) for id in ids]


def _queries(what: str, links: Sequence[Link]) -> list[Query]:
    if len(links) > SINGLE_READS_MAX:
        return []
    query = "acl.policy" if what == POLICY else "acl.role"
    return [(query, {"id": link.id.lower()} if link.id else {"name": link.name}) for link in links]


async def _names(ctx: Context, what: str, links: Sequence[Link]) -> dict[str, str]:
    """Return at least the names of those linked rows that exist, by ID."""
    # Another datacenter shows a token without acl:read its own policies and roles only in the lists.
    if len(links) > SINGLE_READS_MAX or (links and ctx.is_remote):
        return await (policy_names if what == POLICY else role_names)(ctx)
    rows = [(await ctx.backend.query(*query)).value for query in _queries(what, links)]
    return {row["ID"]: row["Name"] for row in rows if row is not None}
