"""Caches responses to repeated stale reads for as long as their rows are unchanged.

A handler records (`node.api.http.requests.body.record_query`) which query it ran and which rows it found. The body
depends only on the request line, the headers and those rows, so an identical request runs just the query, and gets
the cached body if the rows are the same.

Only local, non-blocking reads with `?stale` are recorded. With ACLs, a response also depends on the token's
permissions, so it is cached with a function that checks whether they have changed.
"""

from collections.abc import Callable, Mapping
from contextvars import copy_context
from typing import Any

from aiohttp import web

from node.api.http.acl.anonymous import RESTRICTED_HEADER
from node.api.http.requests.body import Body
from node.api.http.responses.respond import FILTERED_HEADER, JSON_TYPE, query_headers
from node.api.http.server.front.heads import Head
from node.api.http.server.front.responses import SERVER_SOFTWARE, current_date
from node.api.http.server.request_metrics import response_counter
from node.backend.interface import QueryResult
from node.backend.selection.wan_addresses import TRANSLATED_HEADER
from node.errors import NodeError
from raftstate.metrics import Counter

BODY_BYTES_MAX = 64 * 1024
"""Largest body that is stored."""

StaleRead = Callable[[str, Mapping[str, Any]], QueryResult | None]
"""A stale read that returns None where it would have to wait."""


class CachedResponse:
    """A cached response, with the query and the rows that it was built from."""

    __slots__ = ("body", "context", "counter", "name", "params", "raw", "still_authorized", "tail")

    def __init__(
        self,
        name: str,
        params: Mapping[str, Any],
        raw: Any,
        body: bytes,
        counter: Counter,
        still_authorized: Callable[[], bool] | None = None,
        extra_headers: str = "",
    ) -> None:
        self.name = name
        self.params = params
        self.raw = raw
        self.body = body
        self.still_authorized = still_authorized
        self.counter = counter
        """The response counter of this route."""
        self.context = None if still_authorized is None else copy_context()
        """The request's context, including its token, in which the query is run again."""
        self.tail = f"{extra_headers}Content-Type: {JSON_TYPE}\r\nContent-Length: {len(body)}\r\nDate: "


CACHED_HEADERS = (
    FILTERED_HEADER,
    RESTRICTED_HEADER,
    "X-Consul-Default-ACL-Policy",
    TRANSLATED_HEADER,
    "Content-Encoding",
    "Vary",
)
"""Headers that show how ACLs, settings or compression changed a response."""


def store(head: Head, body: Body, response: web.Response, acls_enabled: bool) -> None:
    """Cache a response whose handler recorded its query."""
    content = response.body
    if body.recorded_query is None or (acls_enabled and body.still_authorized is None):
        return
    if response.status == 200 and isinstance(content, bytes) and len(content) <= BODY_BYTES_MAX:
        extra_headers = "".join(
            [f"{name}: {response.headers[name]}\r\n" for name in CACHED_HEADERS if name in response.headers]
        )
        head.cached_response = CachedResponse(
            *body.recorded_query,
            content,
            response_counter(head.method, head.match, "200"),
            body.still_authorized,
            extra_headers,
        )


_SERVER = f"\r\nServer: {SERVER_SOFTWARE}\r\n"


def cached_response(cached: CachedResponse, stale_read: StaleRead, *, closing: bool = False) -> bytes | None:
    """Return the cached response, or None if its rows or the token's permissions changed, or the query must wait."""
    try:
        if cached.still_authorized is not None and not cached.still_authorized():
            return None
        context = cached.context
        result = (
            stale_read(cached.name, cached.params)
            if context is None
            else context.run(stale_read, cached.name, cached.params)
        )
    except NodeError:
        return None  # the handler will get the same error and send the response
    if result is None or not (result.raw is cached.raw or result.raw == cached.raw):
        return None
    cached.counter.add()
    headers = query_headers(result.index, result.known_leader, result.last_contact_ms, "stale")
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    end = "Connection: close\r\n\r\n" if closing else "\r\n"
    return f"HTTP/1.1 200 OK\r\n{lines}{cached.tail}{current_date()}{_SERVER}{end}".encode() + cached.body
