"""Exports spans to a collector, using OTLP over HTTP with JSON encoding.

Exporting must not delay requests, and memory is bounded: spans are queued and sent in batches. Spans that do not fit
in the queue, or are not accepted in time, are dropped and counted by reason.

Source: OpenTelemetry protocol 1.x, "OTLP/HTTP": retryable responses, ``Retry-After``, partial success.
"""

import asyncio
import email.utils
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping

import msgspec

from proxy.http_client.client import HttpClient, StreamedResponse, read_body
from proxy.http_client.errors import (
    RequestFailed,
    TooLarge,
)
from proxy.http_client.policy import Policy
from proxy.logs.limited_log import LimitedLog
from proxy.net.tasks import Tasks
from proxy.telemetry.access_log import Entry
from proxy.telemetry.otlp_headers import Headers
from proxy.telemetry.spans import Attribute, attribute, encode_span
from raftstate.backoff import Backoff
from raftstate.model.values.address import without_password

log = logging.getLogger("lictor.proxy.spans")

SPANS_MAX = 4096
SPANS_MAX_BYTES = 8 * 1024 * 1024
"""The maximum size of the queued spans, excluding the batch in flight."""
SPANS_PER_BATCH = 512
EXPORT_S = 1.0
"""How long to collect spans before sending them, unless a batch fills up first."""
EXPORT_TIMEOUT_S = 5.0
BACKOFF_S = 0.5
"""The delay after a failure. It doubles with each further failure, up to the maximum below."""
BACKOFF_S_MAX = 30.0
GIVE_UP_S = 60.0
"""How long a batch is retried."""
RETRY_AFTER_S_MAX = 300.0
"""The longest ``Retry-After`` from a collector that is honoured."""
RESPONSE_BYTES_MAX = 64 * 1024
EXIT_S = 2.0
"""How long to wait at shutdown for spans to be accepted."""
RETRYABLE = frozenset({429, 502, 503, 504})

FULL, REFUSED, UNREACHABLE, STOPPING = "full", "refused", "unreachable", "stopping"
REASONS = (FULL, REFUSED, UNREACHABLE, STOPPING)


class _Partial(msgspec.Struct, rename="camel"):
    rejected_spans: int | str = 0
    error_message: str = ""


class _ExportResponse(msgspec.Struct, rename="camel"):
    partial_success: _Partial | None = None


class SpanExporter:
    """Exporter of the spans of recorded requests."""

    def __init__(
        self, endpoint: str, resource: Callable[[], Mapping[str, str]], tasks: Tasks, *, headers: Headers = ()
    ) -> None:
        """``endpoint`` is the traces URL, such as ``http://127.0.0.1:4318/v1/traces``.

        ``resource`` returns the resource attributes. ``headers`` are sent with each request, and never logged.
        """
        self.exported = 0
        self.dropped_by: Counter[str] = Counter()
        """Dropped spans by reason."""
        self._url = endpoint
        self._display_url = without_password(self._url)
        self._resource = resource
        self._headers = {**dict(headers), "Content-Type": "application/json", "User-Agent": "lictor"}
        self._tasks = tasks
        self._waiting: deque[bytes] = deque()
        self._buffered_bytes = 0
        self._export_task: asyncio.Task[None] | None = None
        self._http = HttpClient()
        self._closing = asyncio.Event()
        self._flush_now = asyncio.Event()
        """Set when a batch is full, or the exporter is closing."""
        self._failures = 0
        """Failures in a row."""
        self._not_before = 0.0
        """When the next request may be sent, by the loop's clock."""
        self._has_retry_after = False
        """Whether ``_not_before`` comes from the collector's ``Retry-After``."""
        self._log = LimitedLog(log, interval_s=60.0)

    @property
    def dropped(self) -> int:
        """Number of dropped spans."""
        return self.dropped_by.total()

    def drops(self) -> list[tuple[str, int]]:
        """Return every reason for dropping spans, with its count."""
        return [(reason, self.dropped_by[reason]) for reason in REASONS]

    def record(self, entry: Entry) -> None:
        """Queue the span of a request, if it is recorded."""
        trace = entry.trace
        if trace is None or not trace.recorded:
            return
        if self._closing.is_set():
            self.dropped_by[STOPPING] += 1
            return
        if len(self._waiting) >= SPANS_MAX or self._buffered_bytes >= SPANS_MAX_BYTES:
            self.dropped_by[FULL] += 1
            return
        span = encode_span(entry, trace, time.time_ns())
        self._waiting.append(span)
        self._buffered_bytes += len(span)
        if self._export_task is None:
            self._export_task = self._tasks.spawn(self._export())
        elif len(self._waiting) >= SPANS_PER_BATCH:
            self._flush_now.set()

    async def close(self, timeout_s: float = EXIT_S) -> None:
        """Send the queued spans for at most ``timeout_s``, then drop and count the rest. Idempotent."""
        self._closing.set()
        self._flush_now.set()
        task = self._export_task
        if task is not None:
            await asyncio.wait([task], timeout=timeout_s)
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        self.dropped_by[STOPPING] += len(self._waiting)
        self._waiting.clear()
        self._buffered_bytes = 0
        await self._http.close()

    async def _export(self) -> None:
        try:
            # Nothing is awaited between the last check and the exit, so that no span is left behind.
            while self._waiting:
                if len(self._waiting) < SPANS_PER_BATCH:
                    self._flush_now.clear()
                    await _wait_for(self._closing if self._closing.is_set() else self._flush_now, EXPORT_S)
                batch = [self._waiting.popleft() for _ in range(min(SPANS_PER_BATCH, len(self._waiting)))]
                self._buffered_bytes -= sum(map(len, batch))
                await self._deliver(batch)
        finally:
            self._export_task = None

    async def _deliver(self, batch: list[bytes]) -> None:
        """Retry a batch until it is accepted, rejected or too old."""
        clock = asyncio.get_running_loop().time
        give_up_at = clock() + GIVE_UP_S
        is_pending = True
        try:
            while is_pending:
                await _wait_for(self._closing, self._not_before - clock())
                if self._closing.is_set() and self._has_retry_after and clock() < self._not_before:
                    break
                if not await self._send(batch):
                    is_pending = False
                elif self._closing.is_set() or self._not_before > give_up_at:
                    break
        finally:
            if is_pending:  # also when cancelled
                self.dropped_by[STOPPING if self._closing.is_set() else UNREACHABLE] += len(batch)

    async def _send(self, batch: list[bytes]) -> bool:
        """Send a batch once; return whether to retry it, and set the earliest time to do so."""
        attributes: list[Attribute] = [attribute(key, value) for key, value in self._resource().items()]
        scope = {"scope": {"name": "lictor"}, "spans": [msgspec.Raw(span) for span in batch]}
        body = msgspec.json.encode(
            {"resourceSpans": [{"resource": {"attributes": attributes}, "scopeSpans": [scope]}]}
        )
        wait_s: float | None = None
        policy = Policy(timeout_s=EXPORT_TIMEOUT_S, response_bytes_max=RESPONSE_BYTES_MAX, accepts_compression=True)
        try:
            async with self._http.stream("POST", self._url, policy, self._headers, body) as response:
                status = response.status
                if status < 300:
                    self._handle_response(len(batch), await _read_small_body(response, policy))
                    return False
                if status not in RETRYABLE:
                    self.dropped_by[REFUSED] += len(batch)
                    self._failures = 0
                    self._log.warning(
                        "refused", f"the collector at {self._display_url} rejects spans: HTTP status {status}"
                    )
                    return False
                wait_s = read_retry_after(response.headers.get("Retry-After", ""), time.time())
                problem = f"HTTP status {status}"
        except RequestFailed as error:
            problem = str(error)
        self._failures += 1
        self._has_retry_after = wait_s is not None
        if wait_s is None:
            wait_s = Backoff(BACKOFF_S, BACKOFF_S_MAX).delay_s(self._failures - 1)
        self._not_before = asyncio.get_running_loop().time() + wait_s
        self._log.warning("unreachable", f"cannot export spans to the collector at {self._display_url}: {problem}")
        return True

    def _handle_response(self, count: int, body: bytes) -> None:
        self._failures = 0
        self._has_retry_after = False
        rejected, reason = read_rejected(body)
        rejected = min(rejected, count)
        self.exported += count - rejected
        if rejected:
            self.dropped_by[REFUSED] += rejected
            text = f"the collector at {self._display_url} rejected {rejected} of {count} spans: {reason[:200]!r}"
            self._log.warning("rejected", text)


async def _wait_for(event: asyncio.Event, timeout_s: float) -> None:
    """Wait for the event, or until the timeout."""
    if timeout_s <= 0:
        return
    try:
        async with asyncio.timeout(timeout_s):
            await event.wait()
    except TimeoutError:
        return


async def _read_small_body(response: StreamedResponse, policy: Policy) -> bytes:
    """Return the response's body, or nothing if it is too large: the status alone then decides."""
    try:
        return await read_body(response, policy)
    except TooLarge:
        return b""


def read_rejected(body: bytes) -> tuple[int, str]:
    """Return the number of rejected spans and the reason from a partial success response."""
    try:
        partial = msgspec.json.decode(body, type=_ExportResponse).partial_success if body else None
        return (max(0, int(partial.rejected_spans)), partial.error_message) if partial is not None else (0, "")
    except ValueError, RecursionError:
        return 0, ""  # the body is malformed, so rely on the status


def read_retry_after(value: str, now_s: float) -> float | None:
    """Return the seconds to wait for a ``Retry-After`` (RFC 9110, section 10.2.3); None if missing or invalid.

    The result is capped at :data:`RETRY_AFTER_S_MAX`. ``now_s`` is Unix time.
    """
    if value.isascii() and value.isdigit():
        return min(float(value[:12]), RETRY_AFTER_S_MAX)
    try:
        retry_at = email.utils.parsedate_to_datetime(value)
        return min(max(0.0, retry_at.timestamp() - now_s), RETRY_AFTER_S_MAX)
    except ValueError, TypeError, OverflowError:
        return None
