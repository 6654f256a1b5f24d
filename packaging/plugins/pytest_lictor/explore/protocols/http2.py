"""gRPC, and other HTTP/2 without TLS. A call is a stream, named by its method.

An error or a hang hides a stream from the upstream. The app's header compression would then refer to headers that the
upstream has not seen, so all request headers are encoded again, without that state.
"""

import asyncio
import struct
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple, override
from urllib.parse import quote

import hpack

from pytest_lictor.explore.calls import Operation, RecordedCall, Status
from pytest_lictor.explore.effects import GRPC_STATUSES, Codes, Kind
from pytest_lictor.explore.protocols.base import Begin, Close, Protocol, Reset
from pytest_lictor.explore.protocols.http1 import operation_of, status_of
from pytest_lictor.explore.protocols.pipe import HELD_BYTES_MAX, Pipe

GRPC_READ_WAIT_S = 0.1
"""How long an app has to read the message of a cut reply. gRPC drops unread messages when the connection ends."""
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
_GRPC_PREFIX_BYTES = 5
_GRPC_FAILURES = ("UNKNOWN", "DEADLINE_EXCEEDED", "PERMISSION_DENIED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE")

_Headers = list[tuple[bytes, bytes]]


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
    """Read a frame with its continuations. If it has a header block, the payload is only that."""
    frame = await _read_one(pipe)
    if frame.type not in (_HEADERS, _PUSH_PROMISE):
        return frame
    block = frame.payload
    if frame.flags & _PADDED:
        block = block[1 : len(block) - block[0]]
    if frame.flags & _PRIORITY:
        block = block[5:]
    if frame.type == _PUSH_PROMISE:
        block = block[4:]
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


def _new_decoder() -> hpack.Decoder:
    decoder = hpack.Decoder(HELD_BYTES_MAX)
    decoder.max_allowed_table_size = HELD_BYTES_MAX
    return decoder


def _decode(decoder: hpack.Decoder, frame: _Frame) -> _Headers:
    try:
        return [(bytes(name), bytes(value)) for name, value in decoder.decode(frame.payload, raw=True)]
    except hpack.HPACKError as error:
        raise ValueError(error) from None


def _error_headers(call: RecordedCall, code: str) -> _Headers:
    if call.operation.codes is not Codes.GRPC:
        return [(b":status", code.encode() or b"503")]
    return [
        (b":status", b"200"),
        (b"content-type", b"application/grpc"),
        (b"grpc-status", b"%d" % GRPC_STATUSES.index(code or "UNAVAILABLE")),
        (b"grpc-message", b"injected fault"),
    ]


def _record_headers(call: RecordedCall, headers: dict[bytes, bytes]) -> None:
    """A gRPC stream counts as a success until its trailers say otherwise."""
    if b"grpc-status" in headers:
        number = int(headers[b"grpc-status"])
        name = GRPC_STATUSES[number] if 0 <= number < len(GRPC_STATUSES) else "UNKNOWN"
        error = Status.FAILED if name in _GRPC_FAILURES else Status.REJECTED
        call.reply(error if number else Status.SUCCEEDED, name)
    elif b":status" in headers:
        code = int(headers[b":status"])
        call.reply(status_of(code), str(code))


def _first_part(call: RecordedCall, frame: _Frame) -> _Frame:
    """Return what the app gets of a reply's first DATA frame: one gRPC message at most, or half of other data."""
    data = frame.payload
    if frame.flags & _PADDED:
        data = data[1 : len(data) - data[0]]
    length = len(data) // 2
    if call.operation.codes is Codes.GRPC:
        length = _GRPC_PREFIX_BYTES + int.from_bytes(data[1:_GRPC_PREFIX_BYTES])
    return _Frame(_DATA, 0, frame.stream, data[:length])


class Http2(Protocol):
    def __init__(self, requests: Pipe, replies: Pipe, begin: Begin) -> None:
        super().__init__(requests, replies, begin)
        self._request_decoder = _new_decoder()
        self._reply_decoder = _new_decoder()
        self._last_stream = 0
        self._calls: dict[int, RecordedCall] = {}
        """The streams that the upstream has not ended."""
        self._hidden: set[int] = set()
        self._hanging: set[int] = set()
        self._has_settings = asyncio.Event()

    @property
    @override
    def is_hanging(self) -> bool:
        return bool(self._hanging)

    @property
    @override
    def open_calls(self) -> Iterable[RecordedCall]:
        return self._calls.values()

    @override
    async def relay_requests(self) -> None:
        await self.requests.copy(_PREFACE_BYTES)
        while True:
            frame = await _read_frame(self.requests)
            if frame.type == _HEADERS:
                await self._relay_headers(frame)
            elif frame.stream in self._hidden:
                await self._drop(frame)
            else:
                if frame.type == _RST_STREAM:
                    self._end_call(frame.stream)
                await self.requests.forward()

    def _end_call(self, stream: int) -> None:
        call = self._calls.pop(stream, None)
        if call and call.status is Status.PENDING:
            call.end(Status.FAILED, "no reply")

    async def _relay_headers(self, frame: _Frame) -> None:
        headers = _decode(self._request_decoder, frame)
        self.requests.discard()
        if frame.stream > self._last_stream:
            self._last_stream = frame.stream
            await self._start_call(frame.stream, dict(headers))
        if frame.stream not in self._hidden:
            await self.requests.send(_header_frames(frame.stream, headers, frame.flags & _END_STREAM))

    async def _start_call(self, stream: int, headers: dict[bytes, bytes]) -> None:
        path = headers.get(b":path", b"")
        is_grpc = headers.get(b"content-type", b"").startswith(b"application/grpc")
        if is_grpc:
            call = self.begin(Operation(quote(path[1:]), codes=Codes.GRPC))
        else:
            call = self.begin(operation_of(headers.get(b":method", b""), path))
        if call.effect is None or call.effect.kind.reaches_upstream:
            self._calls[stream] = call
        elif call.kind is Kind.HANG:
            self._hidden.add(stream)
            self._hanging.add(stream)
        elif call.kind is Kind.ERROR:
            self._hidden.add(stream)
            await self._has_settings.wait()  # they must be the first frame that the app gets
            await self.replies.send(_header_frames(stream, _error_headers(call, call.effect.code), _END_STREAM))
        else:
            raise Reset

    async def _drop(self, frame: _Frame) -> None:
        self.requests.discard()
        if frame.type == _RST_STREAM:
            self._hanging.discard(frame.stream)
        if frame.type == _DATA and frame.payload:  # the upstream cannot return this part of the connection's window
            await self._has_settings.wait()
            await self.replies.send(bytes(_Frame(_WINDOW_UPDATE, 0, 0, len(frame.payload).to_bytes(4))))

    @override
    async def relay_replies(self) -> None:
        while True:
            frame = await _read_frame(self.replies)
            headers = _decode(self._reply_decoder, frame) if frame.type in (_HEADERS, _PUSH_PROMISE) else []
            call = self._calls.get(frame.stream)
            if call and frame.type != _WINDOW_UPDATE:
                _record_headers(call, dict(headers))
                call.has_body |= frame.type == _DATA and bool(frame.payload)
                await self._break_reply(call, frame)
            if frame.ends_stream:
                self._end_call(frame.stream)
            await self.replies.forward()
            self._has_settings.set()

    async def _break_reply(self, call: RecordedCall, frame: _Frame) -> None:
        """End the connection if this frame is where the call's reply is lost or cut."""
        if call.kind is Kind.LOST_REPLY:
            call.affect()
            if not frame.ends_stream:
                await self.hold_reply(partial(self._read_part, frame.stream))
            raise Reset
        if call.kind is Kind.CUT_REPLY and call.has_body:
            call.affect()
            await self.replies.send(bytes(_first_part(call, frame)))
            if call.operation.codes is Codes.GRPC:
                await asyncio.sleep(GRPC_READ_WAIT_S)
            raise Close

    async def _read_part(self, stream: int) -> bool:
        frame = await _read_frame(self.replies)
        return frame.stream == stream and frame.ends_stream
