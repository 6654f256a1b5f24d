"""Metrics of the HTTP API: requests by route and status, and how long they took."""

import time
from typing import Any

from aiohttp import web

from raftstate.metrics import Counter, counter, timing

_REQUESTS = counter(
    "lictor_api_requests_total",
    "HTTP requests served by this node, by method, path and status.",
    "method",
    "path",
    "status",
)
_SECONDS = timing(
    "lictor_api_request_seconds",
    "HTTP request duration, by method and path, excluding blocking queries and streams.",
    "method",
    "path",
    consul="consul.api.http",
)
UNKNOWN = "unknown"
"""The path of requests that no route matches."""


def response_counter(method: str, match: Any, status: str) -> Counter:
    """Return a route's response counter. ``match`` is the result of aiohttp's router."""
    return _REQUESTS.labels(method, path_of(match), status)


def count(method: str, match: Any, status: str) -> None:
    """Count a response."""
    response_counter(method, match, status).add()


def count_response(request: web.Request, path: str, status: int, started_at: float | None) -> None:
    """Count a response, and record the time since ``started_at`` (monotonic; None for a stream) unless it is a
    blocking query."""
    query = request.query
    _REQUESTS.labels(request.method, path, str(status)).add()
    if started_at is not None and not ("index" in query or "hash" in query or "wait" in query):
        _SECONDS.labels(request.method, path).observe(time.monotonic() - started_at)


def status_of(response: bytes) -> str:
    """Return the status code of an encoded response, which starts like ``HTTP/1.1 200``."""
    return response[9:12].decode("ascii", "replace")


def path_of(match: Any) -> str:
    """Return the path of a route, with its parameters in braces."""
    resource = match.route.resource if match is not None else None
    return UNKNOWN if resource is None else str(resource.canonical)
