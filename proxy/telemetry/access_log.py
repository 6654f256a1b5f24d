"""Access log: one line of JSON for each finished call (a TCP connection or an HTTP request).

It is off by default. Logging must not delay a call, so lines are buffered in a bounded queue, and any overflow is
dropped and counted.
"""

import time
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from proxy.logs.line_file import LineFile
from proxy.logs.line_writer import LineWriter
from proxy.telemetry.tracing import RequestTrace
from raftstate.metrics import Counter
from raftstate.model.values.times import format_time

INBOUND, OUTBOUND = "inbound", "outbound"
LINES_MAX_BYTES = 4 * 1024 * 1024
"""Maximum size of the queue of unwritten lines."""
FLUSH_S = 0.2


class IngressInfo(NamedTuple):
    """The additional details that a gateway logs for an ingress request."""

    client: str
    """The client's address."""
    host: str
    """The requested host."""
    reason: str
    """The full reason for a local reply, which is not disclosed to the client."""


class Entry(NamedTuple):
    """A connection (L4) or request (L7) that has ended."""

    direction: str
    protocol: str
    """``tcp``, ``http/1.1`` or ``h2``."""
    source: str
    source_instance: str
    destination: str
    instance: str
    """The instance of the ``destination`` service."""
    method: str
    path: str
    """Path without the query, which may contain secrets."""
    code: int
    """HTTP status; 0 without one."""
    origin: str
    """What ended the call: ``app``, or a reason of the sidecar: ``denied``, ``cut``, ``app-down``, ``timeout``, …"""
    bytes_received: int
    """Bytes received from the app: over the whole connection (L4), or in the response body (L7)."""
    seconds: float
    trace_id: str = ""
    """Trace id of the request; empty without one."""
    trace: RequestTrace | None = None
    """The request's trace context, if this sidecar takes part in the trace."""
    ingress: IngressInfo | None = None
    """Set for ingress requests."""
    grpc_status: bytes = b""
    """The value of ``grpc-status``; empty without one."""


def path_of(target: bytes) -> str:
    """Return a request target without its query."""
    return target.partition(b"?")[0].decode("latin-1")


Observer = Callable[[Entry], None]
"""Called for each call that has ended."""


class _Line(msgspec.Struct, gc=False):
    """Fields of a line, in order."""

    time: str
    direction: str
    protocol: str
    source: str
    source_instance: str
    destination: str
    instance: str
    method: str
    path: str
    code: int
    origin: str
    bytes: int
    duration_ms: float
    trace_id: str
    span_id: str
    """Span id of the request; empty without one."""


class _IngressLine(_Line, gc=False):
    """The line for an ingress request."""

    client: str
    host: str
    reason: str


class LineClock:
    """Formats UTC timestamps to the millisecond. The part up to the seconds is cached for each second."""

    __slots__ = ("_second", "_text")

    def __init__(self) -> None:
        self._second = -1
        self._text = ""

    def text(self, now_ns: int) -> str:
        """Format ``now_ns``, Unix time in nanoseconds, as in RFC 3339."""
        second, rest = divmod(now_ns, 1_000_000_000)
        if second != self._second:
            self._second = second
            self._text = format_time(second).removesuffix("Z")
        return f"{self._text}.{rest // 1_000_000:03d}Z"


class AccessLog:
    """Writer of JSON lines to a file or standard output (``-``)."""

    def __init__(self, path: str) -> None:
        """Open the file. Raises OSError."""
        file = LineFile("/dev/stdout" if path == "-" else path, 0o640)
        self._writer = LineWriter(file, batch_delay_s=FLUSH_S, queue_bytes_max=LINES_MAX_BYTES, dropped=Counter())
        self._encoder = msgspec.json.Encoder()
        self._clock = LineClock()

    @property
    def dropped(self) -> int:
        """How many lines could not be written."""
        return self._writer.dropped

    def record(self, entry: Entry) -> None:
        """Queue a line."""
        trace, ingress = entry.trace, entry.ingress
        span_id = trace.span_id if trace is not None and trace.recorded else ""
        duration_ms = round(entry.seconds * 1000, 3)
        # The line starts with the entry's own fields, up to the byte counts.
        fields = (self._clock.text(time.time_ns()), *entry[:11], duration_ms, entry.trace_id, span_id)
        line = _Line(*fields) if ingress is None else _IngressLine(*fields, *ingress)
        self._writer.put(self._encoder.encode(line) + b"\n")

    def reopen(self) -> None:
        """Recreate the file now if it was moved, without waiting for the next line."""
        self._writer.put(b"")

    def close(self) -> None:
        """Write the queued lines and close. Idempotent."""
        self._writer.close()


def combine_observers(*observers: Observer | None) -> Observer | None:
    """Combine the observers that are not None into one; None if there are none."""
    active = [item for item in observers if item is not None]
    if len(active) < 2:
        return active[0] if active else None

    def observe(entry: Entry) -> None:
        for observer in active:
            observer(entry)

    return observe
