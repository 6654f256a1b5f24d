"""Which parts of a request's head may be long: a filter, a heartbeat's note, and what single sign-on proxies add.

The others keep aiohttp's default limit. Routing a path or parsing a ``Content-Type`` takes quadratic time.
"""

import re
from collections.abc import Awaitable, Callable

from aiohttp import web

from node.api.http.server.front.heartbeat_notes import HEARTBEAT_PATHS

PART_BYTES_MAX = 8190
_FILTER = re.compile(r"(?:^|&)filter=[^&]*")
_NOTE = re.compile(r"(?:^|&)note=[^&]*")
_LONG_HEADERS = (b"cookie", b"authorization", b"x-")


async def handle_if_bounded(
    handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]], request: web.BaseRequest
) -> web.StreamResponse:
    """Reject a request with an overlong part before it is routed."""
    path, _, query = request.raw_path.partition("?")
    long_parameter = _NOTE if path.startswith(HEARTBEAT_PATHS) else _FILTER
    if len(path) + len(long_parameter.sub("", query, count=1)) > PART_BYTES_MAX:
        return web.Response(
            status=400, text=f"The URL is longer than {PART_BYTES_MAX} bytes, not counting its filter"
        )
    for name, value in request.raw_headers:
        if len(value) > PART_BYTES_MAX and not name.lower().startswith(_LONG_HEADERS):
            text = f"Only Cookie, Authorization and X- headers may be longer than {PART_BYTES_MAX} bytes"
            return web.Response(status=400, text=text)
    return await handler(request)
