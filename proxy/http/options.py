"""Limits and timeouts of the HTTP proxy."""

from dataclasses import dataclass
from typing import Final

HEAD_BYTES_MAX: Final = 64 * 1024
REQUEST_HEADERS_MAX: Final = 128
RESPONSE_HEADERS_MAX: Final = 1024
"""Some apps respond with hundreds of Set-Cookie headers."""
HEADER_COUNT_ALLOWANCE: Final = 16
"""Allowance for headers that the previous proxy added, such as ``Via`` and those of a route.

A message that the previous proxy accepted must be accepted here too.
"""
HEAD_BYTES_ALLOWANCE: Final = 4096
RESETS_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class HttpOptions:
    """Options of the HTTP proxy in one direction. A timeout of 0 is disabled."""

    service: str = ""
    """The service named in local replies (inbound: the app's own)."""
    head_bytes_max: int = HEAD_BYTES_MAX
    """Size limit of a request's start line and fields, and of its trailers; beyond it the reply is a 431."""
    header_count_max: int = REQUEST_HEADERS_MAX
    response_head_bytes_max: int = HEAD_BYTES_MAX
    """The same limit for a response; beyond it the reply is a 502."""
    response_header_count_max: int = RESPONSE_HEADERS_MAX
    head_timeout_s: float = 30.0
    """Timeout from the first byte of a request to the end of its head. It causes a 408."""
    settings_timeout_s: float = 10.0
    """HTTP/2: timeout for exchanging and acknowledging SETTINGS, after which the connection is closed."""
    idle_timeout_s: float = 3600.0
    """How long a connection may be idle between requests before it is closed."""
    response_timeout_s: float = 0.0
    """Timeout from the end of a request to the end of its response. It causes a 504, or aborts a started response."""
    stream_idle_timeout_s: float = 0.0
    """Idle timeout of a request in flight, unless its route sets one. It has the same effect as the timeout above."""
    dial_timeout_s: float = 5.0
    linger_s: float = 2.0
    """HTTP/2: how long a client has to acknowledge a GOAWAY, or to end an upload that already has its response."""
    half_close_timeout_s: float = 10.0
    """How long a started response may stall after the client has half-closed.

    The client is then considered gone, even if the app ignores the half-close.
    """
    half_close_upload_timeout_s: float = 60.0
    """The same after a request with a body. The app may still be reading it from buffers that no proxy can see."""
    streams_max: int = 128
    """HTTP/2: maximum concurrent streams per connection."""
    resets_max: int = RESETS_MAX
    """HTTP/2: a client is disconnected once it has reset more than this many streams, and more than half of those it
    opened (CVE-2023-44487). Cancelling a stream that has a response, or is a second old, does not count, and
    `proxy.http.h2.flood_guard.RESETS_PER_S` are forgiven."""
    idle_frames_max: int = 0
    """HTTP/2: frames without headers or data that a client may send in ten seconds. 0 means unlimited.

    These are settings, pings, priorities, window updates and empty DATA frames.
    """
    sweep_s: float = 1.0
    """Longest interval between deadline checks, and so the precision of all timeouts except the response timeout."""


@dataclass(frozen=True, slots=True)
class OutboundOptions:
    """How requests to one upstream are sent. A timeout of 0 is disabled."""

    http: HttpOptions
    try_timeout_s: float = 0.0
    """Per-attempt timeout, from the end of the request to the start of the response. The request is then retried if
    that is safe."""
    attempts_max: int = 3
    requests_max: int = 10_000
    """Maximum requests in flight; further ones get a 503 immediately."""
    pending_max: int = 1_000
    """Maximum requests waiting for a connection; further ones get a 503 immediately."""
    connections_max: int = 20_000
    """Maximum connections in use to instances; further requests wait for a free connection.

    HTTP/1.1 needs one for each request in flight. HTTP/2 requests share connections, and may always have one
    connection to each instance.
    """
