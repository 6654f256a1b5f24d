"""Passively counts the HTTP requests on connections that have no declared protocol.

No byte is changed or delayed. The caller's first bytes identify HTTP/1, HTTP/2 and gRPC; anything else is not
inspected further. Unlike with a declared protocol, a request's duration ends when its response starts. A gRPC call's
duration ends with its status.
"""

import re
from time import monotonic, time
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
from raftstate.model.proxy.observations import ABANDONED_MIN_S, INTERRUPTED, RELAYED_CLIENT_ERROR, UNFINISHED
from raftstate.model.proxy.traffic import GRPC_ERROR, SERVER_ERROR
from raftstate.model.values.grpc import is_server_error, status_name

FIRST_LINE_BYTES: Final = 8192
METHOD_BYTES: Final = 16
_METHODS: Final = {name.encode(): name for name in METHODS}
_CODES: Final = {str(code).encode(): code for code in range(100, 600)}
_OK: Final = b"HTTP/1.1 200"
KEPT_HEAD_BYTES: Final = 1024
_CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d{1,18})", re.IGNORECASE)
_FRAME_HEADER_BYTES: Final = 9
HEAD_BYTES_MAX: Final = 256 * 1024
"""Largest frame or header block that is decoded."""
STREAMS_MAX: Final = 10_000
"""Maximum number of tracked requests per connection."""


def status_in(data: Data) -> int:
    """Return the status of the HTTP/1 response that begins with ``data``; 0 if it is something else."""
    if isinstance(data, bytes) and data.startswith(_OK):
        return 200
    line = bytes(data[:12])
    return _CODES.get(line[9:], 0) if line.startswith(b"HTTP/1.") else 0


class PassiveHttpCounter:
    """Counts the requests on one connection.

    :meth:`request` and :meth:`response` see the data before it is forwarded, and return whether to keep inspecting.
    """

    def __init__(self, counters: dict[str, HttpCounters], source: str, port: str = "") -> None:
        """``counters`` holds the counters by calling service. ``source`` calls the named ``port``."""
        self._by_source = counters
        self.source = source
        self._port = port
        self._is_abandoned = False
        """Whether the last request is counted in :attr:`HttpCounters.abandoned_in_flight`."""
        self._counters: HttpCounters | None = None
        """Set once it is known that the connection carries HTTP."""
        self._http2: PassiveHttp2Counter | None = None
        self._method = ""
        """The method of the last request; empty before the first one."""
        self._method_prefix = b""
        """The bytes with which a request with this method starts."""
        self._waiting = False
        """Whether the last request is still waiting for its response to start."""
        self._started_at = 0.0
        self._ok_head = b""
        """The start of the last response, if it was a 200. It is parsed only when the connection ends."""
        self._response_bytes = 0

    def request(self, data: Data) -> bool:
        """Inspect bytes from the caller."""
        if self._http2 is not None:
            return self._http2.request(data)
        if self._waiting:
            return True  # the rest of the request
        head = data if isinstance(data, bytes) else bytes(data[:METHOD_BYTES])
        if self._method and head.startswith(self._method_prefix):  # consecutive requests usually share a method
            self._waiting, self._started_at = True, monotonic()
            return True
        method = _METHODS.get(head[:METHOD_BYTES].partition(b" ")[0])
        if method is None:
            if self._method:
                return True  # the rest of a request that got an early response
            return self._start_http2(data)
        if not self._method and not _is_http1(bytes(data[:FIRST_LINE_BYTES])):
            return False
        self._method, self._method_prefix = method, f"{method} ".encode()
        self._waiting, self._started_at = True, monotonic()
        return True

    def _start_http2(self, data: Data) -> bool:
        if bytes(data[: len(PREFACE)]) != PREFACE:
            return False
        self._http2 = PassiveHttp2Counter(self._get_counters(), self._port)
        return self._http2.request(data[len(PREFACE) :])

    def response(self, data: Data) -> bool:
        """Inspect bytes from the app."""
        if self._http2 is not None:
            return self._http2.response(data)
        if not self._waiting:
            self._response_bytes += len(data)
            return bool(self._method)  # the rest of a response; an app that speaks first is not HTTP
        if isinstance(data, bytes) and data.startswith(_OK):
            self._keep_head(data)
            self._waiting = False
            self._get_counters().request(self._method, 200, monotonic() - self._started_at, "app")
            if self._is_abandoned:
                self._end_abandoned()
            return True
        while True:
            code = status_in(data)
            if not code:
                return False
            if code >= 200 or code == 101:
                self._waiting = False
                self._keep_head(bytes(data) if code == 200 else b"")
                self._get_counters().request(self._method, code, monotonic() - self._started_at, "app")
                if self._is_abandoned:
                    self._end_abandoned()
                elif code >= 400:
                    _add_error(self._get_counters(), code, self._port)
                return code != 101  # what follows is another protocol
            data = bytes(data).partition(b"\r\n\r\n")[2]  # the final response follows an informational one
            if not data:
                return True

    def _keep_head(self, data: bytes) -> None:
        self._response_bytes = len(data)
        self._ok_head = data if len(data) <= KEPT_HEAD_BYTES else data[:KEPT_HEAD_BYTES]

    def _check_last_response(self, reason: str) -> None:
        """Record a failure if the last response is shorter than its ``Content-Length``."""
        head = self._ok_head
        self._ok_head = b""
        head_end = head.find(b"\r\n\r\n")
        if head_end < 0 or self._waiting or self._method == "HEAD":
            return
        length = _CONTENT_LENGTH.search(head, 0, head_end)
        body_bytes = self._response_bytes - head_end - 4
        if length is not None and body_bytes < int(length[1]):
            counters = self._get_counters()
            message = f"the application sent {body_bytes} of {int(length[1])} bytes of its response"
            counters.failures.add(reason, "cut", message, counters.outcomes, time(), port=self._port)

    def app_closed(self) -> None:
        """Record that the app has closed its side of the connection before the caller."""
        self._check_last_response(INTERRUPTED)

    def waiting(self, since: float) -> int:
        """Count the HTTP/1 requests that started before ``since`` (monotonic time) and have no response yet."""
        return 1 if self._waiting and self._started_at <= since else 0

    def caller_closed(self) -> None:
        """Record that the caller has closed its side of the connection.

        An HTTP/1 client may still read its response. An HTTP/2 client has abandoned its requests, so their outcome no
        longer counts: gRPC servers typically end them with UNAVAILABLE.
        """
        if self._http2 is not None:
            self._http2.ended()
        elif self.waiting(monotonic() - ABANDONED_MIN_S) and self.source in self._by_source:
            self._abandon()
        elif monotonic() - self._started_at >= ABANDONED_MIN_S:
            self._check_last_response(UNFINISHED)

    def _abandon(self) -> None:
        if self._is_abandoned:
            return
        self._is_abandoned = True
        counters = self._get_counters()
        counters.abandoned_in_flight += 1
        message = f"the client left after {monotonic() - self._started_at:.1f} s without a response"
        counters.failures.add(UNFINISHED, "cut", message, counters.outcomes, time(), port=self._port)

    def _end_abandoned(self) -> None:
        self._is_abandoned = False
        self._get_counters().abandoned_in_flight -= 1

    def ended(self) -> None:
        """Record the end of the connection."""
        if self._is_abandoned:
            self._end_abandoned()
        if self._http2 is not None:
            self._http2.ended()
        elif self._waiting:
            self._waiting = False
            self._get_counters().request(self._method, 0, monotonic() - self._started_at, "cut")

    def _get_counters(self) -> HttpCounters:
        if self._counters is None:
            self._counters = self._by_source.get(self.source)
            if self._counters is None:
                self._counters = self._by_source[self.source] = HttpCounters()
        return self._counters


def _add_error(counters: HttpCounters, code: int, port: str) -> None:
    reason = SERVER_ERROR if code >= 500 else RELAYED_CLIENT_ERROR
    message = f"the application responded with {code}"
    counters.failures.add(reason, "app", message, counters.outcomes, time(), code, port=port)


def _is_http1(data: bytes) -> bool:
    """Whether data that starts with a method may be a request head. Its first line may be incomplete."""
    line, end, _ = data.partition(b"\n")
    return not end or line.rstrip()[-8:-1] == b"HTTP/1."


class PassiveHttp2Counter:
    """Counts the requests on an HTTP/2 connection, after its preface."""

    def __init__(self, counters: HttpCounters, port: str) -> None:
        self._counters = counters
        self._port = port
        self._requests, self._responses = _Frames(), _Frames()
        self._decoder = Decoder(HEAD_BYTES_MAX)
        self._started: dict[int, float] = {}
        """By stream: the start time of each request that has no response or, for gRPC, no status yet."""
        self._grpc: set[int] = set()
        """gRPC streams whose response has started."""
        self._last_stream_id = 0
        self._block = b""
        """The incomplete header block. ``_block_info`` holds its stream ID and END_STREAM flag."""
        self._block_info = (0, False)

    def request(self, data: Data) -> bool:
        """See :meth:`PassiveHttpCounter.request`."""
        frames = self._requests.split(data)
        if frames is None:
            return False
        for frame in frames:
            kind, stream = frame[0], frame[2]
            if kind == HEADERS and stream > self._last_stream_id:
                self._last_stream_id = stream
                self._started[stream] = monotonic()
            elif kind == RST_STREAM:
                self._abandoned(stream)
        return len(self._started) <= STREAMS_MAX

    def response(self, data: Data) -> bool:
        """See :meth:`PassiveHttpCounter.response`."""
        frames = self._responses.split(data)
        if frames is None:
            return False
        for frame in frames:
            kind, flags, stream, payload = frame
            if kind == RST_STREAM:
                self._end(stream, 0, "cut")
                continue
            if kind == HEADERS:
                payload = _header_fragment(flags, payload)
                self._block, self._block_info = b"", (stream, bool(flags & END_STREAM))
            self._block += payload
            if len(self._block) > HEAD_BYTES_MAX:
                return False
            if flags & END_HEADERS:
                try:
                    self._on_header_block()
                except Http2Error:
                    return False  # the caller allows a larger HPACK table than we keep
        return True

    def _on_header_block(self) -> None:
        """Handle a complete header block: a response's head or trailers."""
        fields = self._decoder.read(self._block)
        stream, ends = self._block_info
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
                if fields.grpc_status not in (b"0", b""):
                    self._add_grpc_error(fields.grpc_status.decode("latin-1"))
            self._end(stream, _CODES.get(status, 200), "app")

    def _add_grpc_error(self, status: str) -> None:
        """Record a failure of the call that is about to be counted."""
        reason = GRPC_ERROR if is_server_error(status) else RELAYED_CLIENT_ERROR
        message = f"the application responded with gRPC status {status_name(status)}"
        self._counters.failures.add(reason, "app", message, self._counters.outcomes + 1, time(), port=self._port)

    def ended(self) -> None:
        """See :meth:`PassiveHttpCounter.ended`."""
        for stream in list(self._started):
            self._abandoned(stream)

    def _abandoned(self, stream: int) -> None:
        """Handle an abandoned request. It is a failure only if its response has not started."""
        if stream in self._grpc:
            self._grpc.discard(stream)
            self._started.pop(stream, None)
        else:
            self._end(stream, 0, "cut")

    def _end(self, stream: int, code: int, origin: str) -> None:
        self._grpc.discard(stream)
        started_at = self._started.pop(stream, None)
        if started_at is not None:
            self._counters.request("", code, monotonic() - started_at, origin)
            if code >= 400:
                _add_error(self._counters, code, self._port)


def _header_fragment(flags: int, payload: bytes) -> bytes:
    """Return the header block fragment of a HEADERS frame."""
    end = len(payload)
    start = 0
    if flags & PADDED and payload:
        start, end = 1, max(1, end - payload[0])
    return payload[start + 5 if flags & PRIORITIZED else start : end]


class _Frames:
    """One direction of HTTP/2, split into frames."""

    def __init__(self) -> None:
        self._rest = b""
        """The start of an incomplete frame."""
        self._skip = 0
        """Remaining bytes of a payload that is skipped."""

    def split(self, data: Data) -> list[tuple[int, int, int, bytes]] | None:
        """Return type, flags, stream and payload of the frames that carry heads or end streams; None if too long."""
        frames: list[tuple[int, int, int, bytes]] = []
        if self._rest:
            data = self._rest + bytes(data)
            self._rest = b""
        at, size = self._skip, len(data)
        while at + _FRAME_HEADER_BYTES <= size:
            head = bytes(data[at : at + _FRAME_HEADER_BYTES])
            length, kind = head[0] << 16 | head[1] << 8 | head[2], head[3]
            frame_end = at + _FRAME_HEADER_BYTES + length
            if kind in (HEADERS, CONTINUATION, RST_STREAM):
                if length > HEAD_BYTES_MAX:
                    return None
                if frame_end > size:
                    break
                stream = (head[5] & 127) << 24 | head[6] << 16 | head[7] << 8 | head[8]
                frames.append((kind, head[4], stream, bytes(data[at + _FRAME_HEADER_BYTES : frame_end])))
            at = frame_end
        self._skip = max(0, at - size)
        if at < size:
            self._rest = bytes(data[at:])
        return frames
