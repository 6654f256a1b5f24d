"""JSON response formats that a client can request: indented (``?pretty``) or compressed (``Accept-Encoding``)."""

import asyncio
import gzip
from functools import lru_cache

import msgspec
from aiohttp import hdrs, web

from node.api.http.reads.lists import StreamedList

GZIP_BYTES_MIN = 1400
"""A smaller body fits in one packet as it is."""
THREAD_BYTES_MIN = 64 * 1024
"""Larger bodies are compressed in a thread, so that they do not delay Raft heartbeats."""
_GZIP_HEADERS = {"Content-Encoding": "gzip", "Vary": "Accept-Encoding"}


async def apply_format(request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
    """Return the response in the form that the request asks for."""
    is_pretty = "pretty" in request.query
    accepted = request.headers.get(hdrs.ACCEPT_ENCODING, "")
    if not (is_pretty or accepted):
        return response
    if type(response) is StreamedList:
        response.is_pretty = is_pretty
        if _accepts_gzip(accepted):
            response.headers.update(_GZIP_HEADERS)
    if not isinstance(response, web.Response):
        return response
    body = response.body
    if not isinstance(body, bytes) or (len(body) < GZIP_BYTES_MIN and not is_pretty):
        return response
    if response.content_type != "application/json":
        return response
    if is_pretty:
        body = msgspec.json.format(body, indent=4) + b"\n"
        response.body = body
    if len(body) >= GZIP_BYTES_MIN and _accepts_gzip(accepted):
        is_large = len(body) >= THREAD_BYTES_MIN
        response.body = await asyncio.to_thread(_compress, body) if is_large else _compress_cached(body)
        response.headers.update(_GZIP_HEADERS)
    return response


@lru_cache(maxsize=16)
def _accepts_gzip(accepted: str) -> bool:
    for coding in accepted.lower().split(","):
        name, _, quality = coding.partition(";")
        if name.strip() in ("gzip", "*"):
            return quality.replace(" ", "") not in ("q=0", "q=0.0", "q=0.00", "q=0.000")
    return False


def _compress(body: bytes) -> bytes:
    return gzip.compress(body, compresslevel=1, mtime=0)


_compress_cached = lru_cache(maxsize=64)(_compress)
"""The same response is often sent to many clients."""
