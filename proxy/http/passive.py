"""HTTP on connections whose protocol is not declared: its requests are counted as they pass.

No byte is changed or held back. The caller's first bytes tell HTTP/1, HTTP/2 and gRPC from everything else, at which
nothing looks any further. Unlike that of a declared protocol, the time of a request ends when its answer begins; that
of a gRPC call ends with its status.
"""

from __future__ import annotations

from time import monotonic
from typing import Final

from proxy.http.counters import METHODS, HttpCounters
from proxy.http.h2.errors import Http2Error
from proxy.http.h2.frames import (
    CONTINUATION,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PADDED,
    PREFACE,
    PRIORITIZED,
    RST_STREAM,
)
from proxy.http.h2.hpack import Decoder
from proxy.net.channel import Data

FIRST_LINE_BYTES: Final = 8192
METHOD_BYTES: Final = 16
_METHODS: Final = {name.encode(): name for name in METHODS}
_CODES: Final = {str(code).encode(): code for code in range(100, 600)}
_OK: Final = b"HTTP/1.1 200"
_FRAME_HEAD: Final = 9
HEAD_BYTES_MAX: Final = 256 * 1024
"""Longest frame or header block of which the fields are read."""
STREAMS_MAX: Final = 10_000
"""Requests of a connection that wait for their answer."""


class PassiveHttpCounter:
    """The requests on one connection. :meth:`request` and :meth:`answer` get what passes, before it is sent on, and
    return whether there is more to look at."""

    def __init__(self, counters: dict[str, HttpCounters], source: str) -> None:
        """``counters``: by calling service; ``source``: the caller."""
        self._all = counters
        self.source = source
        self._counters: HttpCounters | None = None
        """Set once it is known that the connection carries HTTP."""
        self._frames: PassingHttp2 | None = None
        self._method = ""
        """Of the last request; empty before the first one."""
        self._begin = b"\0"
        """How a request with this method begins. No text begins so before the first one."""
        self._waiting = False
        """Whether the answer to it is still to begin."""
        self._began = 0.0

    def request(self, data: Data) -> bool:
        """Look at bytes from the caller."""
        if self._frames is not None:
            return self._frames.request(data)
        if self._waiting:
            return True  # the rest of the request
        head = data if isinstance(data, bytes) else bytes(data[:METHOD_BYTES])
        if head.startswith(self._begin):  # most requests are made as the one before was
            self._waiting, self._began = True, monotonic()
            return True
        method = _METHODS.get(head[:METHOD_BYTES].partition(b" ")[0])
        if method is None:
            if self._method:
                return True  # the rest of a request that was answered early
            return self._begin_http2(data)
        if not self._method and not _is_http1(bytes(data[:FIRST_LINE_BYTES])):
            return False
        self._method, self._begin = method, f"{method} ".encode()
        self._waiting, self._began = True, monotonic()
        return True

    def _begin_http2(self, data: Data) -> bool:
        if bytes(data[: len(PREFACE)]) != PREFACE:
            return False
        self._frames = PassingHttp2(self._count())
        return self._frames.request(data[len(PREFACE) :])

    def answer(self, data: Data) -> bool:
        """Look at bytes from the app."""
        if self._frames is not None:
            return self._frames.answer(data)
        if not self._waiting:
            return bool(self._method)  # the rest of an answer; an app that speaks first speaks no HTTP
        if isinstance(data, bytes) and data.startswith(_OK):
            self._waiting = False
            self._count().request(self._method, 200, monotonic() - self._began, "app")
            return True
        while True:
            line = bytes(data[:12])
            code = _CODES.get(line[9:])
            if code is None or line[:7] != b"HTTP/1.":
                return False
            if code >= 200 or code == 101:
                self._waiting = False
                self._count().request(self._method, code, monotonic() - self._began, "app")
                return code != 101  # what follows is another protocol
            data = bytes(data).partition(b"\r\n\r\n")[2]  # the answer follows one that only tells the caller to go on
            if not data:
                return True

    def waiting(self, since: float) -> int:
        """Return how many requests that were made before ``since`` (monotonic time) have no answer yet."""
        if self._frames is not None:
            return self._frames.waiting(since)
        return 1 if self._waiting and self._began <= since else 0

    def ended(self) -> None:
        """Note the end of the connection."""
        if self._frames is not None:
            self._frames.ended()
        elif self._waiting:
            self._waiting = False
            self._count().request(self._method, 0, monotonic() - self._began, "cut")

    def _count(self) -> HttpCounters:
        if self._counters is None:
            self._counters = self._all.get(self.source)
            if self._counters is None:
                self._counters = self._all[self.source] = HttpCounters()
        return self._counters


def _is_http1(data: bytes) -> bool:
    """Whether a text that begins with a method may be the head of a request; its first line may not be whole."""
    line, end, _ = data.partition(b"\n")
    return not end or line.rstrip()[-8:-1] == b"HTTP/1."


class PassingHttp2:
    """The requests on a connection of HTTP/2, after its preface."""

    def __init__(self, counters: HttpCounters) -> None:
        self._counters = counters
        self._requests, self._answers = _Frames(), _Frames()
        self._decoder = Decoder(HEAD_BYTES_MAX)
        self._started: dict[int, float] = {}
        """By stream: when a request began that has no answer yet, or of gRPC no status."""
        self._grpc: set[int] = set()
        """Streams of gRPC whose answer has begun."""
        self._last = 0
        self._block = b""
        """The header block that is not whole yet, and its stream; the sign of the stream's end is kept with it."""
        self._block_of = (0, False)

    def request(self, data: Data) -> bool:
        """See :meth:`PassiveHttpCounter.request`."""
        frames = self._requests.split(data)
        if frames is None:
            return False
        for frame in frames:
            kind, stream = frame[0], frame[2]
            if kind == HEADERS and stream > self._last:
                self._last = stream
                self._started[stream] = monotonic()
            elif kind == RST_STREAM:
                self._given_up(stream)
        return len(self._started) <= STREAMS_MAX

    def answer(self, data: Data) -> bool:
        """See :meth:`PassiveHttpCounter.answer`."""
        frames = self._answers.split(data)
        if frames is None:
            return False
        for frame in frames:
            kind, flags, stream, payload = frame
            if kind == RST_STREAM:
                self._end(stream, 0, "cut")
                continue
            if kind == HEADERS:
                payload = _block_in(flags, payload)
                self._block, self._block_of = b"", (stream, bool(flags & END_STREAM))
            self._block += payload
            if len(self._block) > HEAD_BYTES_MAX:
                return False
            if flags & END_HEADERS:
                try:
                    self._head()
                except Http2Error:
                    return False  # the caller allows a larger table than we keep
        return True

    def _head(self) -> None:
        """Take a whole header block: of an answer, or of its trailers."""
        fields = self._decoder.read(self._block)
        stream, ends = self._block_of
        status = fields.value(b":status")
        if status[:1] == b"1":
            return
        if fields.value(b"content-type")[:16] == b"application/grpc":
            self._grpc.add(stream)
        if stream not in self._grpc:
            if status:
                self._end(stream, _CODES.get(status, 0), "app")
        elif ends:
            if stream in self._started:
                self._counters.grpc(b"other", fields.grpc_status, "app")
            self._end(stream, _CODES.get(status, 200), "app")

    def waiting(self, since: float) -> int:
        """See :meth:`PassiveHttpCounter.waiting`."""
        return len([stream for stream, began in self._started.items() if began <= since and stream not in self._grpc])

    def ended(self) -> None:
        """See :meth:`PassiveHttpCounter.ended`."""
        for stream in list(self._started):
            self._given_up(stream)

    def _given_up(self, stream: int) -> None:
        """Take that a request gets no more of its answer: a failure only if that has not begun."""
        if stream in self._grpc:
            self._grpc.discard(stream)
            self._started.pop(stream, None)
        else:
            self._end(stream, 0, "cut")

    def _end(self, stream: int, code: int, origin: str) -> None:
        self._grpc.discard(stream)
        began = self._started.pop(stream, None)
        if began is not None:
            self._counters.request("", code, monotonic() - began, origin)


def _block_in(flags: int, payload: bytes) -> bytes:
    """Return the part of a header block that a HEADERS frame has."""
    end = len(payload)
    begin = 0
    if flags & PADDED and payload:
        begin, end = 1, max(1, end - payload[0])
    return payload[begin + 5 if flags & PRIORITIZED else begin : end]


class _Frames:
    """One direction of HTTP/2, split into frames."""

    def __init__(self) -> None:
        self._rest = b""
        """The beginning of a frame that is not whole."""
        self._skip = 0
        """Bytes of a payload that are still to come, and that nobody reads."""

    def split(self, data: Data) -> list[tuple[int, int, int, bytes]] | None:
        """Return kind, flags, stream and payload of the frames that tell of heads and ends; None if one is too
        long."""
        found: list[tuple[int, int, int, bytes]] = []
        if self._rest:
            data = self._rest + bytes(data)
            self._rest = b""
        at, size = self._skip, len(data)
        while at + _FRAME_HEAD <= size:
            head = bytes(data[at : at + _FRAME_HEAD])
            length, kind = head[0] << 16 | head[1] << 8 | head[2], head[3]
            after = at + _FRAME_HEAD + length
            if kind in (HEADERS, CONTINUATION, RST_STREAM):
                if length > HEAD_BYTES_MAX:
                    return None
                if after > size:
                    break
                stream = (head[5] & 127) << 24 | head[6] << 16 | head[7] << 8 | head[8]
                found.append((kind, head[4], stream, bytes(data[at + _FRAME_HEAD : after])))
            at = after
        self._skip = max(0, at - size)
        if at < size:
            self._rest = bytes(data[at:])
        return found
