"""gRPC, and other HTTP/2 without TLS. A call is a stream, named by its method.

An error or a hang hides a stream from the upstream. The app's header compression would then refer to headers that the
upstream has not seen, so all request headers are encoded again, without that state.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple
from urllib.parse import quote

import hpack

from pytest_lictor.explore.calls import Kind, Operation
from pytest_lictor.explore.protocols.base import Protocol, Reset
from pytest_lictor.explore.protocols.http1 import operation_of
from pytest_lictor.explore.protocols.pipe import HELD_BYTES_MAX, Pipe

_PREFACE_BYTES = 24
_FRAME_BYTES_MAX = 16384
_DATA = 0
_HEADERS = 1
_RST_STREAM = 3
_PUSH_PROMISE = 5
_WINDOW_UPDATE = 8
_CONTINUATION = 9
_END_STREAM = 0x01
_END_HEADERS = 0x04
_PADDED = 0x08
_PRIORITY = 0x20
_GRPC_UNAVAILABLE = (
    (b":status", b"200"),
    (b"content-type", b"application/grpc"),
    (b"grpc-status", b"14"),
    (b"grpc-message", b"injected fault"),
)


class _Frame(NamedTuple):
    type: int
    flags: int
    stream: int
    payload: bytes

    def __bytes__(self) -> bytes:
        return len(self.payload).to_bytes(3) + struct.pack(">BBI", self.type, self.flags, self.stream) + self.payload

    @property
    def ends_stream(self) -> bool:
        return self.type == _RST_STREAM or (self.type in (_DATA, _HEADERS) and bool(self.flags & _END_STREAM))


async def _read_one(pipe: Pipe) -> _Frame:
    length = int.from_bytes(await pipe.read(3))
    frame_type, flags, stream = struct.unpack(">BBI", await pipe.read(6))
    return _Frame(frame_type, flags, stream & 0x7FFFFFFF, await pipe.read(length))


async def _read_frame(pipe: Pipe) -> _Frame:
    """Read a frame with its continuations. For HEADERS, the payload is only the header block."""
    frame = await _read_one(pipe)
    if frame.type not in (_HEADERS, _PUSH_PROMISE):
        return frame
    block = frame.payload
    if frame.flags & _PADDED:
        block = block[1 : len(block) - block[0]]
    if frame.flags & _PRIORITY:
        block = block[5:]
    last = frame
    while not last.flags & _END_HEADERS:
        last = await _read_one(pipe)
        block += last.payload
    return frame._replace(payload=block)


def _header_frames(stream: int, headers: Iterable[tuple[bytes, bytes]], flags: int) -> bytes:
    """Encode headers so that they neither use nor change the receiver's dynamic table."""
    block = hpack.Encoder().encode([hpack.NeverIndexedHeaderTuple(*header) for header in headers], huffman=False)
    parts = [block[start : start + _FRAME_BYTES_MAX] for start in range(0, len(block) or 1, _FRAME_BYTES_MAX)]
    frames = [_Frame(_HEADERS, flags, stream, parts[0])]
    frames += [_Frame(_CONTINUATION, 0, stream, part) for part in parts[1:]]
    frames[-1] = frames[-1]._replace(flags=frames[-1].flags | _END_HEADERS)
    return b"".join(map(bytes, frames))


class Http2(Protocol):
    def __init__(self, requests: Pipe, replies: Pipe, begin: Callable[[Operation], Kind | None]) -> None:
        super().__init__(requests, replies, begin)
        self._decoder = hpack.Decoder(HELD_BYTES_MAX)
        self._decoder.max_allowed_table_size = HELD_BYTES_MAX
        self._last_stream = 0
        self._hidden: set[int] = set()
        self._hanging: set[int] = set()
        self._losing: set[int] = set()
        self._has_settings = asyncio.Event()

    @property
    def is_hanging(self) -> bool:
        return bool(self._hanging)

    async def relay_requests(self) -> None:
        await self.requests.copy(_PREFACE_BYTES)
        while True:
            frame = await _read_frame(self.requests)
            if frame.type == _HEADERS:
                await self._relay_headers(frame)
            elif frame.stream in self._hidden:
                await self._drop(frame)
            else:
                await self.requests.forward()

    async def _relay_headers(self, frame: _Frame) -> None:
        try:
            headers = [(bytes(name), bytes(value)) for name, value in self._decoder.decode(frame.payload, raw=True)]
        except hpack.HPACKError as error:
            raise ValueError(error) from None
        self.requests.discard()
        if frame.stream > self._last_stream:
            self._last_stream = frame.stream
            await self._start_call(frame.stream, dict(headers))
        if frame.stream not in self._hidden:
            await self.requests.send(_header_frames(frame.stream, headers, frame.flags & _END_STREAM))

    async def _start_call(self, stream: int, headers: dict[bytes, bytes]) -> None:
        path = headers.get(b":path", b"")
        is_grpc = headers.get(b"content-type", b"").startswith(b"application/grpc")
        operation = Operation(quote(path[1:])) if is_grpc else operation_of(headers.get(b":method", b""), path)
        fault = self.begin(operation)
        if fault is Kind.RESET:
            raise Reset
        if fault is Kind.LOST_REPLY:
            self._losing.add(stream)
        elif fault is Kind.HANG:
            self._hidden.add(stream)
            self._hanging.add(stream)
        elif fault is Kind.ERROR:
            self._hidden.add(stream)
            await self._has_settings.wait()  # they must be the first frame that the app gets
            error = _GRPC_UNAVAILABLE if is_grpc else ((b":status", b"503"),)
            await self.replies.send(_header_frames(stream, error, _END_STREAM))

    async def _drop(self, frame: _Frame) -> None:
        self.requests.discard()
        if frame.type == _RST_STREAM:
            self._hanging.discard(frame.stream)
        if frame.type == _DATA and frame.payload:  # the upstream cannot return this part of the connection's window
            await self._has_settings.wait()
            await self.replies.send(bytes(_Frame(_WINDOW_UPDATE, 0, 0, len(frame.payload).to_bytes(4))))

    async def relay_replies(self) -> None:
        while True:
            frame = await _read_frame(self.replies)
            if frame.stream in self._losing and frame.type != _WINDOW_UPDATE:
                if frame.ends_stream:
                    raise Reset
                await self.lose_reply(partial(self._read_part, frame.stream))
            await self.replies.forward()
            self._has_settings.set()

    async def _read_part(self, stream: int) -> bool:
        frame = await _read_frame(self.replies)
        return frame.stream == stream and frame.ends_stream
