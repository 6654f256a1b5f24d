"""HTTP/1.1. A call is a request, named by its method and path."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable
from urllib.parse import quote

from pytest_lictor.explore.calls import Kind, Operation
from pytest_lictor.explore.protocols.base import Close, Sequential
from pytest_lictor.explore.protocols.pipe import Opaque, Pipe

START = re.compile(rb"[A-Z-]+ \S+ HTTP/1\.[01]\r\n")
_ID = re.compile(r"[0-9]+|(?=.*[0-9])[0-9A-Fa-f-]{6,}|(?=.*[0-9])[\w-]{16,}|[0-9a-f]{8,}|[\w-]+[_-][0-9]+")
_UNAVAILABLE = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


def operation_of(method: bytes, target: bytes) -> Operation:
    """Name a request. The query is omitted, and path segments that look like IDs become ``*``."""
    segments = quote(target.partition(b"?")[0], safe="/%:@,=+*").split("/")
    path = "/".join("*" if _ID.fullmatch(segment) else segment for segment in segments)
    return Operation(f"{quote(method)} {path}", is_read=method in (b"GET", b"HEAD", b"OPTIONS"))


async def _read_head(pipe: Pipe) -> tuple[list[bytes], dict[bytes, bytes]]:
    """Return the words of the first line, and the headers in lower case."""
    first = await pipe.read_until(b"\n")
    headers = {}
    while line := (await pipe.read_until(b"\n")).strip().lower():
        name, _, value = line.partition(b":")
        headers[name] = value.strip()
    return first.split(), headers


async def _copy_body(pipe: Pipe, headers: dict[bytes, bytes]) -> None:
    await pipe.forward()
    if b"transfer-encoding" not in headers:
        await pipe.copy(int(headers.get(b"content-length", 0)))
        return
    while size := int((await pipe.read_until(b"\n")).partition(b";")[0], 16):
        await pipe.copy(size + len(b"\r\n"))
    while (await pipe.read_until(b"\n")).strip():  # trailers
        await pipe.forward()


class Http1(Sequential):
    def __init__(self, requests: Pipe, replies: Pipe, begin: Callable[[Operation], Kind | None]) -> None:
        super().__init__(requests, replies, begin)
        self._methods: deque[bytes] = deque()

    async def relay_requests(self) -> None:
        while True:
            (method, target, _), headers = await _read_head(self.requests)
            if method == b"CONNECT":
                raise Opaque("an HTTP tunnel")
            fault = await self.start_call(operation_of(method, target))
            if fault is Kind.ERROR:
                self.requests.is_dropping = True
                if b"expect" not in headers:
                    await _copy_body(self.requests, headers)  # closing with unread data would be a reset
                await self.replies.send(_UNAVAILABLE)
                raise Close
            self._methods.append(method)
            self.expect_reply(fault)
            await _copy_body(self.requests, headers)
            await self.requests.forward()

    async def read_reply(self) -> bool:
        words, headers = await _read_head(self.replies)
        status = int(words[1])
        if status == 101 and not self.replies.is_dropping:
            raise Opaque("an HTTP upgrade, such as WebSocket")
        if status == 100 and self.replies.is_dropping:  # the app may wait for this before it sends the body
            await self.replies.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        if status < 200:
            return False
        method = self._methods.popleft() if self._methods else b""
        if method == b"HEAD" or status in (204, 304):
            return True
        if headers.keys() & {b"content-length", b"transfer-encoding"}:
            await _copy_body(self.replies, headers)
        else:
            await self.replies.copy_rest()
        return True
