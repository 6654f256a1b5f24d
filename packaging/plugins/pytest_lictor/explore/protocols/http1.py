"""HTTP/1.1. A call is a request, named by its method and path."""

import re
from collections import deque
from http.client import responses
from typing import override
from urllib.parse import quote

from pytest_lictor.explore.calls import Operation, Status
from pytest_lictor.explore.effects import Codes, Kind
from pytest_lictor.explore.protocols.base import Begin, Close, Reset, Sequential
from pytest_lictor.explore.protocols.names import ID, value_of
from pytest_lictor.explore.protocols.pipe import Opaque, Pipe

START = re.compile(rb"[A-Z-]+ \S+ HTTP/1\.[01]\r\n")
_END_OF_HEAD = re.compile(rb"\n\r?\n")
_LAST_CHUNK = b"0\r\n\r\n"
_SAFE = "/%:@,=+*"


def operation_of(method: bytes, target: bytes) -> Operation:
    """Name a request. The query is omitted, and path segments that look like IDs become ``*``."""
    path, _, query = target.partition(b"?")
    verb = quote(method)
    segments = quote(path, safe=_SAFE).split("/")
    masked = ["*" if ID.fullmatch(segment) else segment for segment in segments]
    shown = [value_of(segment.encode()) if ID.fullmatch(segment) else segment for segment in segments]
    exact = f"{verb} {'/'.join(shown)}"
    pairs = (pair.partition(b"=") for pair in query.split(b"&"))
    parameters = "&".join(f"{value_of(name)}={value_of(value)}" for name, _, value in pairs)
    return Operation(
        f"{verb} {'/'.join(masked)}",
        finer=(f"{exact}?{parameters}", exact) if query else (exact,),
        coarser=tuple(f"{verb} {'/'.join(masked[:end])}/**" for end in range(len(masked) - 1, 0, -1)),
        codes=Codes.HTTP,
        is_read=method in (b"GET", b"HEAD", b"OPTIONS"),
    )


def status_of(code: int) -> Status:
    """A 403 is a failure, because that is how a sidecar denies a request."""
    if code >= 500 or code == 403:
        return Status.FAILED
    return Status.REJECTED if code >= 400 else Status.SUCCEEDED


def _error_response(code: int) -> bytes:
    return (
        f"HTTP/1.1 {code} {responses.get(code, 'Error')}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n".encode()
    )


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
    def __init__(self, requests: Pipe, replies: Pipe, begin: Begin) -> None:
        super().__init__(requests, replies, begin)
        self._methods: deque[bytes] = deque()
        self._has_length = True
        """Whether the last response says where it ends."""

    @override
    async def relay_requests(self) -> None:
        while True:
            (method, target, _), headers = await _read_head(self.requests)
            if method == b"CONNECT":
                raise Opaque("an HTTP tunnel")
            call = await self.start_call(operation_of(method, target))
            if call.effect and call.kind is Kind.ERROR:
                self.requests.is_dropping = True
                if b"expect" not in headers:
                    await _copy_body(self.requests, headers)  # closing with unread data would be a reset
                await self.replies.send(_error_response(int(call.effect.code or 503)))
                raise Close
            self._methods.append(method)
            self.expect_reply(call)
            await _copy_body(self.requests, headers)
            await self.requests.forward()

    @override
    async def read_reply(self) -> bool:
        words, headers = await _read_head(self.replies)
        status = int(words[1])
        if status == 101 and not self.replies.is_dropping:
            self.record_reply(Status.SUCCEEDED, str(status))
            raise Opaque("an HTTP upgrade, such as WebSocket")
        if status == 100 and self.replies.is_dropping:  # the app may wait for this before it sends the body
            await self.replies.send(b"HTTP/1.1 100 Continue\r\n\r\n")
        if status < 200:
            if self.replies.is_dropping:
                self.replies.discard()
            return False
        method = self._methods.popleft() if self._methods else b""
        is_empty = method == b"HEAD" or status in (204, 304) or headers.get(b"content-length") == b"0"
        self.record_reply(status_of(status), str(status), has_body=not is_empty)
        if is_empty:
            return True
        self._has_length = bool(headers.keys() & {b"content-length", b"transfer-encoding"})
        if self._has_length:
            await _copy_body(self.replies, headers)
        else:
            await self.replies.copy_rest()
        return True

    @override
    def first_half(self, reply: bytes) -> bytes:
        """Keep the head and about half of the body. It ends after a line if it can, so that the part looks whole."""
        end_of_head = _END_OF_HEAD.search(reply)
        start = end_of_head.end() if end_of_head else 0
        half = len(reply[start:].removesuffix(_LAST_CHUNK)) // 2
        end_of_line = reply.rfind(b"\n", start + half // 2, start + half) + 1
        return reply[: end_of_line or start + half]

    @override
    def end_of_cut_reply(self) -> Exception:
        """No client could notice that a response without a length was closed early."""
        return Close() if self._has_length else Reset()
