"""Messages between a sidecar's parent process and its workers, over a private socketpair.

Each message is a length (u32, big-endian) followed by MessagePack. The configuration contains the private key, so it
is sent only this way, never through a file or the command line.

After a package upgrade, a running parent starts workers of the new release. So tags and field names never change, and
new fields have defaults.
"""

import asyncio
import struct
from typing import Any

import msgspec

from proxy.errors import ProxyError
from proxy.roles.options import SidecarOptions
from proxy.roles.report import ProxyReport
from proxy.telemetry.metrics import Snapshot
from raftstate.model.proxy.breakdown import BreakdownRow
from raftstate.model.proxy.draining import OpenCalls
from raftstate.model.proxy.request_limits import Demand
from raftstate.model.proxy.sidecar import LogLine, SidecarUpdate
from raftstate.model.proxy.traffic import Tap, TappedCall

MAX_MESSAGE_BYTES = 256 << 20
SOCKETS_MAX = 253
"""The most descriptors that Linux passes in one message."""
_LENGTH = struct.Struct(">I")


class Init(msgspec.Struct, tag="begin"):
    """First message to a worker: the listening sockets it inherited, by descriptor."""

    public_fd: int
    upstream_fds: dict[str, int]
    options: SidecarOptions
    log_level: int = 20
    forward_log: bool = False
    """Whether the parent accepts :class:`Logged`."""
    sockets_fd: int = -1
    """A datagram socket over which the parent passes the sockets for :class:`Intercept`.

    The worker sends back each listening socket that it opens, with its name, and the name of each that it closes.
    """
    log_json: bool = False
    own_fds: dict[str, int] = {}
    """The sockets that its predecessor has opened, by name."""


class Configure(msgspec.Struct, tag="configure"):
    """An update of the configuration; the first one carries every section. Acknowledged by :class:`Applied`."""

    number: int
    update: SidecarUpdate


class Intercept(msgspec.Struct, tag="intercept"):
    """Replace the listeners of transparent mode with those in the next datagram on ``Init.sockets_fd``."""

    host_ports: frozenset[int]


class Resolved(msgspec.Struct, tag="resolved"):
    """The hostnames that the app has resolved, by packed address. Acknowledged by :class:`Applied`."""

    number: int
    names: dict[bytes, tuple[str, ...]]


class UpstreamsUsed(msgspec.Struct, tag="upstreams-used"):
    """The on-demand upstreams that the worker needs."""

    names: tuple[str, ...]


class Drain(msgspec.Struct, tag="drain"):
    """Reject new calls, and exit when those in flight have ended or ``timeout_s`` has passed."""

    timeout_s: float
    app_runs: bool = False
    """Whether the app is still running, and may call its upstreams until :class:`AppEnded` arrives."""
    replaced: bool = False
    """Whether the next process is already serving on the same sockets."""


class AppEnded(msgspec.Struct, tag="app-ended"):
    """The app makes no more calls."""


class ReportRequest(msgspec.Struct, tag="ask"):
    """Request a :class:`Report` with this number."""

    number: int
    counts_calls: bool = False


class Reopen(msgspec.Struct, tag="reopen"):
    """Reopen the access log."""


class Observe(msgspec.Struct, tag="observe"):
    """Replace the worker's ``lictor tap`` filters. The worker sends each matching call as :class:`Observed`."""

    taps: tuple[Tap, ...]


class Observed(msgspec.Struct, tag="observed"):
    """A call that a tap matches."""

    call: TappedCall


class Logged(msgspec.Struct, tag="logged"):
    """Lines that the worker has logged."""

    lines: tuple[LogLine, ...]


class Started(msgspec.Struct, tag="started"):
    """The worker has started, and will serve as soon as it has a configuration."""


class Applied(msgspec.Struct, tag="applied"):
    """The worker has applied the update."""

    number: int
    has_old_tls: bool = False
    """Whether it could not load the latest certificate or roots. A `Report` says when a retry has succeeded."""


class Report(ProxyReport, tag="report", frozen=True):
    """A worker's status, with what the parent needs for the admin endpoint."""

    number: int
    metrics: Snapshot
    live_calls: int = 0
    ready: bool = False
    has_old_tls: bool = False
    clusters: list[dict[str, Any]] = []
    sessions: dict[str, Any] = {}
    demands: tuple[Demand, ...] = ()
    """The demand on shared rate limits since the previous report."""
    open_calls: OpenCalls | None = None
    """Set if the request asked for them."""
    breakdown: tuple[BreakdownRow, ...] = ()
    """The outbound calls since the previous report."""


class UnknownKeys(msgspec.Struct, tag="unknown-keys"):
    """JWT providers whose JWKS lacked a token's key."""

    providers: tuple[str, ...]


ToWorker = Init | Configure | Drain | AppEnded | ReportRequest | Reopen | Observe | Intercept | Resolved
FromWorker = Started | Applied | Report | Observed | Logged | UnknownKeys | UpstreamsUsed


class Link:
    """One end of the socketpair, for typed messages."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, incoming: Any) -> None:
        self._reader = reader
        self._writer = writer
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder = msgspec.msgpack.Decoder(incoming)

    def send(self, message: ToWorker | FromWorker) -> None:
        """Queue a message. It is dropped if the other end is closed, which :meth:`receive` reports."""
        if not self._writer.is_closing():
            data = self._encoder.encode(message)
            self._writer.write(_LENGTH.pack(len(data)) + data)

    async def receive(self) -> Any:
        """Return the next message; None when the other end is closed. Raises :class:`ProxyError` for invalid data."""
        try:
            (length,) = _LENGTH.unpack(await self._reader.readexactly(_LENGTH.size))
            if length > MAX_MESSAGE_BYTES:
                raise ProxyError(f"a message between the sidecar and its worker is too large: {length} bytes")
            return self._decoder.decode(await self._reader.readexactly(length))
        except asyncio.IncompleteReadError, ConnectionError:
            return None
        except (ValueError, RecursionError) as error:
            raise ProxyError(f"invalid message between the sidecar and its worker: {error}") from error

    async def flush(self) -> None:
        """Wait until queued messages have been sent, or cannot be."""
        try:
            await self._writer.drain()
        except ConnectionError:
            pass  # receive() reports it

    def close(self) -> None:
        """Close this end. Idempotent."""
        self._writer.close()
