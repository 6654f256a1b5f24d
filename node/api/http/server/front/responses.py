"""Encodes HTTP responses with the same headers and order as aiohttp. Pure, except for the Date header."""

import functools
import sys
import time
from collections.abc import Mapping
from email.utils import formatdate

import aiohttp
from aiohttp import hdrs, web

from node.api.http.reads.lists import StreamedList
from raftstate.model.reason_codes import INTERNAL, REASON_HEADER, TIMEOUT

_BODILESS = frozenset({204, 304})
SERVER_SOFTWARE = f"Python/{sys.version_info.major}.{sys.version_info.minor} aiohttp/{aiohttp.__version__}"


def current_date() -> str:
    """Return the value of the Date header."""
    return _date_at(int(time.time()))


@functools.lru_cache(maxsize=1)
def _date_at(time_s: int) -> str:
    return formatdate(time_s, usegmt=True)


def head_bytes(status: int, reason: str, headers: Mapping[str, str]) -> bytes:
    """Return the status line and headers. Raises ValueError if a name or value contains a line break."""
    text = "\r\n".join([f"HTTP/1.1 {status} {reason}", *map(": ".join, headers.items()), "\r\n"])
    line_count = len(headers) + 2
    if text.count("\n") != line_count or text.count("\r") != line_count or "\x00" in text:
        raise ValueError("a header name or value contains a line break")
    return text.encode()


class StreamHead(bytes):
    """The head of a response whose chunked body is yet to be produced."""

    body: StreamedList


def encode(response: web.StreamResponse, *, closing: bool) -> tuple[bytes, bool]:
    """Return a response's bytes, and whether to close the connection. Raises TypeError for a handler's stream."""
    if not isinstance(response, (web.Response, StreamedList)) or response.prepared:
        raise TypeError(f"{type(response).__name__} is a streamed response; mark its route with streams=True")
    body = response.body if isinstance(response, web.Response) else None
    if body is not None and not isinstance(body, (bytes, bytearray)):
        raise TypeError(f"cannot encode a response body of type {type(body).__name__}")
    headers = response.headers
    status = response.status
    if status in _BODILESS:
        body = None
        headers.popall(hdrs.CONTENT_LENGTH, None)
    elif type(response) is StreamedList:
        headers[hdrs.TRANSFER_ENCODING] = "chunked"
    elif hdrs.CONTENT_LENGTH not in headers:
        headers[hdrs.CONTENT_LENGTH] = str(len(body) if body else 0)
    if body:
        headers.setdefault(hdrs.CONTENT_TYPE, "application/octet-stream")
    headers.setdefault(hdrs.DATE, current_date())
    headers.setdefault(hdrs.SERVER, SERVER_SOFTWARE)
    if closing:
        headers.setdefault(hdrs.CONNECTION, "close")
    closes = headers.get(hdrs.CONNECTION, "").lower() == "close"
    head = head_bytes(status, response.reason, headers)
    if type(response) is StreamedList:
        head = StreamHead(head)
        head.body = response
    return head + body if body else head, closes


def closing_response(status: int, reason: str, text: str, *, reason_code: str = "") -> bytes:
    """Return a short plain-text response that closes the connection."""
    body = text.encode() + b"\n"
    headers = {
        "Content-Type": "text/plain; charset=utf-8",
        "Content-Length": str(len(body)),
        "Date": current_date(),
        "Server": SERVER_SOFTWARE,
        "Connection": "close",
    }
    if reason_code:
        headers[REASON_HEADER] = reason_code
    return head_bytes(status, reason, headers) + body


def failure(status: int) -> web.Response:
    """Return the response to a request whose handler failed."""
    reason = "504 Gateway Timeout" if status == 504 else "500 Internal Server Error"
    headers = {REASON_HEADER: TIMEOUT if status == 504 else INTERNAL}
    return web.Response(
        status=status, text=f"{reason}: see the agent's log", headers=headers, content_type="text/plain"
    )
