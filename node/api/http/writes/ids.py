"""Object UUIDs. The proposer generates new ones, because the state machine must be deterministic.

A retried request gets the same UUIDs, because the state machine rejects a different command with the same request ID.
"""

import uuid

from aiohttp import web

from node.api.http.requests.errors import BadRequest
from node.api.http.requests.permit import PRINCIPAL
from node.api.http.writes.writing import request_id
from raftstate.acl import WRITE
from raftstate.model.rows.migration import IMPORTED_ID_HEADER

_NAMESPACE = uuid.UUID("8c5f2e1a-6c1d-4f6b-9a51-0f2b7d1f3c64")


def uuid_of(provided: str, what: str) -> str:
    """Return a UUID in lowercase. Raises BadRequest, naming ``what``, if it is invalid."""
    try:
        return str(uuid.UUID(provided))
    except ValueError:
        raise BadRequest(f"{what} {provided[:80]!r}: it must be a UUID") from None


def new_id(request: web.Request, kind: str) -> str:
    """Return a UUID for an object of this kind: random, or derived from the client's request id."""
    provided = request_id(request)
    return str(uuid.uuid4() if provided is None else uuid.uuid5(_NAMESPACE, f"{kind}/{provided}"))


def imported_id(request: web.Request) -> str:
    """Return the UUID that an import asks for; empty if there is none. Raises BadRequest.

    It is ignored without ``acl:write``, or anyone could capture the clients that run a prepared query by its ID.
    """
    provided = request.headers.get(IMPORTED_ID_HEADER)
    principal = request.get(PRINCIPAL)
    if provided is None or (principal is not None and not principal.authorizer.allows("acl", "", WRITE)):
        return ""
    return uuid_of(provided, IMPORTED_ID_HEADER)
