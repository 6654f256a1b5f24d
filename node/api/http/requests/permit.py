"""Permission checks for handlers, and the request keys that hold the token and what was checked."""

from aiohttp import web

from node.api.http.requests.context import DENIAL
from node.backend.acl.permissions import ANY, Permission, denial_message, first_missing
from node.backend.acl.tokens import Principal, bearer_token
from node.errors import Refused
from raftstate.acl import READ

PRINCIPAL = web.RequestKey("lictor.acl.principal", Principal)
"""The request's token; not set if access control is off or the endpoint is open."""
PERMISSIONS = web.RequestKey("lictor.acl.permissions", tuple[Permission, ...])
"""The permissions that were checked for the request."""
COMMAND_AUTHORIZED = web.RequestKey("lictor.acl.covered", bool)
"""Whether the endpoint's permission check covers the command that it writes, so that it is not checked again."""
TOKEN_WATCHED = web.RequestKey("lictor.acl.watched", bool)
"""Whether a streaming handler watches the token itself, and ends the stream when it is no longer valid."""


def request_token(request: web.Request) -> str:
    """Return the token secret sent with a request, or an empty string."""
    return bearer_token(request.headers, request.query.get("token", ""))


def may_read(request: web.Request, resource: str, name: str) -> bool:
    """Whether the request's token may read a resource."""
    principal = request.get(PRINCIPAL)
    return principal is None or principal.authorizer.allows(resource, name, READ)


def operates_host(request: web.Request) -> bool:
    """Whether a request comes from root on this host; see `node.api.http.acl.host_operator`."""
    return PRINCIPAL in request and request[PRINCIPAL].operates_host


def require_any_read(request: web.Request, *resources: str) -> None:
    """Raise Refused (403) if the request's token may not read any resource of these kinds.

    Call it before returning "not found", so that such a token gets the same error whether or not the resource exists.
    """
    principal = request.get(PRINCIPAL)
    if principal is None:
        return
    missing = [
        permission
        for resource in resources
        if first_missing(principal, (permission := Permission(resource, READ, "", ANY),))
    ]
    if len(missing) == len(resources):
        raise Refused(denial_message(principal, missing[0]), http_status=403)


def deny_as_missing(request: web.Request) -> None:
    """Record the denial of a write that will fail as if its object did not exist, because ACLs hide that object."""
    request[DENIAL] = "Permission denied: the token may not read this object, so it was reported as missing"


def require_permissions(request: web.Request, *permissions: Permission) -> None:
    """Raise Refused (403) unless the request's token has all these permissions. Does nothing if ACLs are disabled.

    A streamed response ends when the token loses one of them.
    """
    principal = request.get(PRINCIPAL)
    if principal is None:
        return
    if missing := first_missing(principal, permissions):
        raise Refused(denial_message(principal, missing), http_status=403)
    if permissions:
        request[PERMISSIONS] = (*request.get(PERMISSIONS, ()), *permissions)
