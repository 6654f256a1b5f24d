"""Builds responses in Consul's format: JSON, an empty 200, and query headers."""

from typing import Any

from aiohttp import web
from multidict import CIMultiDict, istr

from node.api.http.responses.common import FreshnessRow
from node.backend.interface import Contact
from raftstate.model.wire import to_json

JSON_TYPE = "application/json"
# A plain string would be converted for each response.
INDEX_HEADER = istr("X-Consul-Index")
_KNOWN_LEADER_HEADER = istr("X-Consul-KnownLeader")
_LAST_CONTACT_HEADER = istr("X-Consul-LastContact")
_CONSISTENCY_HEADER = istr("X-Consul-Effective-Consistency")


def json_response(value: Any, *, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Return a JSON response; ``value`` is builtins, model values, or encoded JSON."""
    body = value if isinstance(value, bytes) else to_json(value)
    return web.Response(body=body, status=status, headers=headers, content_type=JSON_TYPE)


FILTERED_HEADER = "X-Consul-Results-Filtered-By-ACLs"


def filtered_by_acls(hidden: bool) -> dict[str, str]:
    """Return the header that reports results filtered by ACLs.

    ``hidden`` must not depend on the client's own filters, or the client could use them to discover hidden data.
    """
    return {FILTERED_HEADER: "true"} if hidden else {}


def empty(headers: dict[str, str] | None = None) -> web.Response:
    """Return 200 with an empty body, as Consul does for writes without a value."""
    return web.Response(body=b"", headers=CIMultiDict(headers or {}))


def freshness(contact: Contact, consistency: str, *, index: int = 0, filtered: bool = False) -> FreshnessRow:
    """Return the query metadata that some responses include in their body."""
    return {
        "Index": index,
        "LastContact": contact.last_contact_ms * 1_000_000,
        "KnownLeader": contact.known_leader,
        "ConsistencyLevel": consistency,
        "NotModified": False,
        "Backend": 0,
        "ResultsFilteredByACLs": filtered,
    }


def query_headers(index: int, known_leader: bool, last_contact_ms: int, consistency: str) -> dict[str, str]:
    """Return a query's response headers. The index is at least 1, because a client that sends 0 does not block."""
    return {
        INDEX_HEADER: str(max(index, 1)),
        _KNOWN_LEADER_HEADER: "true" if known_leader else "false",
        _LAST_CONTACT_HEADER: str(last_contact_ms),
        _CONSISTENCY_HEADER: consistency,
    }
