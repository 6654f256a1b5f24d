"""Object UUIDs. The proposer generates new ones, because the state machine must be deterministic.

A retried request gets the same UUIDs, because the state machine rejects a different command with the same request ID.
"""

from __future__ import annotations

import uuid

from aiohttp import web

from node.http.errors import BadRequest
from node.http.writing import request_id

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
