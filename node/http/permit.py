"""A request's token and required permissions, and `require_permissions`, which rejects requests that lack a
permission."""

from __future__ import annotations

from aiohttp import web

from node.access.needs import ANY, Need, first_unmet, lacks
from node.acl_tokens import Bearer
from node.errors import Refused
from raftstate.acl import READ

BEARER = web.RequestKey("lictor.acl.bearer", Bearer)
"""The request's token; not set if access control is off or the endpoint is open."""
NEEDS = web.RequestKey("lictor.acl.needs", tuple[Need, ...])
"""The permissions that were checked for the request."""
COMMAND_AUTHORIZED = web.RequestKey("lictor.acl.covered", bool)
"""Whether the endpoint's permission check covers the command that it writes, so that it is not checked again."""
TOKEN_WATCHED = web.RequestKey("lictor.acl.watched", bool)
"""Whether a streaming handler watches the token itself, and ends the stream when it is no longer valid."""


def may_read(request: web.Request, resource: str, name: str) -> bool:
    """Whether the request's token may read a resource."""
    bearer = request.get(BEARER)
    return bearer is None or bearer.authorizer.allows(resource, name, READ)


def require_any_read(request: web.Request, *resources: str) -> None:
    """Raise Refused (403) if the request's token may not read any resource of these kinds.

    Call it before returning "not found", so that such a token gets the same error whether or not the resource exists.
    """
    bearer = request.get(BEARER)
    if bearer is None:
        return
    unmet = [need for resource in resources if first_unmet(bearer, (need := Need(resource, READ, "", ANY),))]
    if len(unmet) == len(resources):
        raise Refused(lacks(bearer, unmet[0]), http_status=403)


def require_permissions(request: web.Request, *needs: Need) -> None:
    """Raise Refused (403) unless the request's token has all these permissions. Does nothing if ACLs are disabled.

    A streamed response ends when the token loses one of them.
    """
    bearer = request.get(BEARER)
    if bearer is None:
        return
    if unmet := first_unmet(bearer, needs):
        raise Refused(lacks(bearer, unmet), http_status=403)
    if needs:
        request[NEEDS] = (*request.get(NEEDS, ()), *needs)
