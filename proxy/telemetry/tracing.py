"""W3C trace context: parsing, sampling and propagation.

A proxy that exports spans joins the traces of its requests: it creates a span for each sampled request, and forwards
the request as that span's child. A proxy that exports nothing forwards the trace context unchanged.

Source: W3C Trace Context, levels 1 and 2 (https://www.w3.org/TR/trace-context-2/). Pure: randomness and the clock are
passed in.

If a ``service-router`` changes ``traceparent`` or ``tracestate``, its values are the ones that are forwarded.
"""

import os
import re
import time
from collections.abc import Callable
from typing import NamedTuple

from proxy.message.headers import HeaderNames, Headers, headers_of
from raftstate.model.proxy.sidecar import Key

SAMPLED = 0x01
_KNOWN_FLAGS = 0x03
"""The ``sampled`` and ``random`` flags; all other flags are sent as zero (section 3.2.2.5 of the specification)."""
_RANDOM = 0x02
_TRACEPARENT = re.compile(rb"(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?")
_PARENT = HeaderNames((b"traceparent",))
_PARENT_AND_STATE = HeaderNames((b"traceparent", b"tracestate"))
_STATE_BYTES_MAX = 512
"""Length of a ``tracestate`` that must be supported (section 3.3.1.5); a longer one is forwarded but not exported."""
_THRESHOLD_BITS = 56
"""The bits of a trace ID that level 2 defines as random, so that all ratio samplers make the same decision."""


class TraceParent(NamedTuple):
    """A valid ``traceparent``."""

    trace_id: str
    parent_id: str
    flags: int

    @property
    def sampled(self) -> bool:
        """Whether the caller may have recorded its span."""
        return bool(self.flags & SAMPLED)


def read_traceparent(value: bytes) -> TraceParent | None:
    """Parse a ``traceparent``; return None if it is invalid.

    A later version may have more fields after a dash; version 00 has none, and version ff is invalid.
    """
    match = _TRACEPARENT.fullmatch(value)
    if match is None:
        return None
    version, trace_id, parent_id, flags, extra_fields = match.groups()
    if extra_fields is not None and version == b"00":
        return None
    return TraceParent(trace_id.decode(), parent_id.decode(), int(flags, 16))


def _traceparent_of(values: list[bytes]) -> TraceParent | None:
    return read_traceparent(values[0]) if len(values) == 1 else None


def trace_id_of(headers: Headers) -> str:
    """Return the trace id in a request's headers; empty without one."""
    parent = _traceparent_of(headers.values(b"traceparent"))
    return parent.trace_id if parent is not None else ""


class RequestTrace:
    """Trace context of one request, and attributes of its span that the access log lacks."""

    __slots__ = (
        "attempts", "began_ns", "flags", "grpc", "grpc_status", "host", "parent_id", "peer", "span_id", "state",
        "trace_id",
    )  # fmt: skip

    def __init__(
        self,
        trace_id: str = "",
        parent_id: str = "",
        span_id: str = "",
        flags: int = 0,
        *,
        began_ns: int = 0,
        state: bytes = b"",
        host: bytes = b"",
    ) -> None:
        self.trace_id = trace_id
        """Empty if the request belongs to no trace."""
        self.parent_id = parent_id
        """The caller's span; empty if the trace begins here."""
        self.span_id = span_id
        """This proxy's span, which is the parent of the next hop's span."""
        self.flags = flags
        self.began_ns = began_ns
        """When the request arrived, in Unix nanoseconds.

        The event loop's clock is not used, because it may have only millisecond resolution.
        """
        self.state = state
        """``tracestate`` as received."""
        self.host = host
        """``Host``, or ``:authority``."""
        self.attempts = 0
        """Number of attempts."""
        self.peer: tuple[str, int] | None = None
        """Address and port of the caller's connection, or of the last instance."""
        self.grpc = False
        self.grpc_status = b""
        """Empty if the response has no gRPC status."""

    @property
    def recorded(self) -> bool:
        """Whether a span is exported."""
        return bool(self.flags & SAMPLED)

    def sent_to(self, key: Key) -> None:
        """Record an attempt on the instance with this key."""
        self.attempts += 1
        self.peer = (key.address, key.port)

    def traceparent(self) -> bytes:
        """Return the ``traceparent`` to forward; empty for none."""
        return f"00-{self.trace_id}-{self.span_id}-{self.flags:02x}".encode() if self.trace_id else b""

    def propagate(self, headers: Headers) -> Headers:
        """Return the headers to forward. ``tracestate`` belongs to the ``traceparent`` with which it arrived."""
        other_headers = headers.without(_PARENT if self.parent_id else _PARENT_AND_STATE)
        return (
            other_headers.plus(headers_of([(b"traceparent", self.traceparent())])) if self.trace_id else other_headers
        )


class Tracer:
    """Decides on the trace context of each request, in a sidecar that exports spans."""

    def __init__(
        self,
        ratio: float = 0.0,
        random: Callable[[int], bytes] = os.urandom,
        clock: Callable[[], int] = time.time_ns,
    ) -> None:
        """``ratio`` (0 to 1) is the sampling ratio for requests that belong to no trace.

        Unless it is 0, a trace is started for each of them. ``random`` returns a given number of random bytes, and
        ``clock`` returns Unix time in nanoseconds.
        """
        self._starts_traces = ratio > 0
        self._threshold = round((1 - ratio) * (1 << _THRESHOLD_BITS))
        self._random = random
        self._clock = clock

    def begin(self, headers: Headers) -> RequestTrace | None:
        """Return a request's trace context; None if it is forwarded unchanged, as for an unsampled request."""
        parents, states = headers.values(b"traceparent"), headers.values(b"tracestate")
        parent, state, host = _traceparent_of(parents), b",".join(states), headers.first(b"host") or b""
        if parent is not None:
            if not parent.sampled:
                return None
            if len(state) > _STATE_BYTES_MAX:
                state = b""
            return RequestTrace(
                parent.trace_id,
                parent.parent_id,
                self._random_id(8),
                parent.flags & _KNOWN_FLAGS,
                began_ns=self._clock(),
                state=state,
                host=host,
            )
        if self._starts_traces:
            trace_id = self._random_id(16)
            sampled = int(trace_id[-_THRESHOLD_BITS // 4 :], 16) >= self._threshold
            flags = _RANDOM | (SAMPLED if sampled else 0)
            return RequestTrace(trace_id, "", self._random_id(8), flags, began_ns=self._clock(), host=host)
        return RequestTrace() if parents or states else None

    def _random_id(self, size: int) -> str:
        while True:
            id_bytes = self._random(size)
            if any(id_bytes):
                return id_bytes.hex()
