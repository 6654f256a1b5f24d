"""JSON response formats that a client can request: indented (``?pretty``) or compressed (``Accept-Encoding``)."""

from __future__ import annotations

import asyncio
import gzip
import json
from collections.abc import Callable
from functools import lru_cache

from aiohttp import web

GZIP_BYTES_MIN = 1400
"""A smaller body fits in one packet as it is."""
THREAD_BYTES_MIN = 64 * 1024
"""Larger bodies are processed in a thread, so that they do not delay Raft heartbeats."""


async def apply_format(request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
    """Return the response in the form that the request asks for."""
    is_pretty, accepted = "pretty" in request.query, request.headers.get("Accept-Encoding", "")
    if not (is_pretty or accepted):
        return response
    if not isinstance(response, web.Response) or response.content_type != "application/json":
        return response
    body = response.body
    if not isinstance(body, bytes):
        return response
    if is_pretty:
        response.body = body = await _run(_indent, body)
    if len(body) >= GZIP_BYTES_MIN and _accepts_gzip(accepted):
        response.body = await _run(_compress if len(body) >= THREAD_BYTES_MIN else _compress_cached, body)
        response.headers["Content-Encoding"] = "gzip"
        response.headers["Vary"] = "Accept-Encoding"
    return response


def _accepts_gzip(accepted: str) -> bool:
    for coding in accepted.lower().split(","):
        name, _, quality = coding.partition(";")
        if name.strip() in ("gzip", "*"):
            return quality.replace(" ", "") not in ("q=0", "q=0.0", "q=0.00", "q=0.000")
    return False


async def _run(transform: Callable[[bytes], bytes], body: bytes) -> bytes:
    return await asyncio.to_thread(transform, body) if len(body) >= THREAD_BYTES_MIN else transform(body)


def _indent(body: bytes) -> bytes:
    return json.dumps(json.loads(body), indent=4, ensure_ascii=False).encode() + b"\n"


def _compress(body: bytes) -> bytes:
    return gzip.compress(body, compresslevel=1, mtime=0)


_compress_cached = lru_cache(maxsize=64)(_compress)
"""The same response is often sent to many clients."""
