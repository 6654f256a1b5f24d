"""The sidecar's configuration stream from the local agent, which reconnects automatically.

While the agent is unreachable the sidecar keeps its last configuration, so it allows and denies the same calls.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, closing, suppress
from typing import Any
from urllib.parse import quote

import msgspec

from proxy.control.agent_client import AgentClient, AgentEndpoint, Response
from proxy.control.former_instances import FormerInstances
from proxy.control.on_demand import UpstreamRequests
from proxy.control.probes import Prober
from proxy.control.traffic_reports import TrafficReports
from proxy.errors import ProxyError
from proxy.net.os_errors import reason_of
from raftstate.backoff import Backoff
from raftstate.model.proxy.sidecar import SidecarAck, SidecarUpdate
from raftstate.model.proxy.sidecar_changes import DeltaDecoder
from raftstate.model.proxy.sidecar_headers import (
    LINEAGE_HEADER,
    NAMESPACED_HEADER,
    NETWORK_HEADER,
    PID_HEADER,
    PROXY_HEADERS,
    REPLACED_HEADER,
    REPLACES_HEADER,
    SHARED_HEADER,
    STARTING_HEADER,
    WRAPS_APP_HEADER,
)
from raftstate.model.proxy.transparent import DnsMessage
from raftstate.model.reason_codes import LEADERLESS, REASON_HEADER, STREAM_IN_USE, TOKEN_UNVERIFIED, reason_code
from raftstate.model.wire import to_json

RESERVED_WAIT_S = 10.0
"""How long the agent may keep the stream reserved for another process after that process has exited."""
FINISH_TIMEOUT_S = 1.0
ACK_TIMEOUT_S = 5.0
TAP_BATCH_S = 0.2
"""How long the calls captured for ``lictor tap`` are batched before they are sent."""
FAILURE_POLL_S = 0.5
"""How often the sidecar checks for new failures while traffic is being watched."""
BACKOFF_MIN_S, BACKOFF_MAX_S = 0.1, 2.0
MAX_LINE_BYTES = 64 << 20


class StreamError(ProxyError):
    """The stream ended or could not be opened; another attempt may succeed."""


class AgentNotReady(StreamError):
    """The agent responded, but is overloaded, is stopping or has no leader."""


class StreamRejected(ProxyError):
    """The agent rejected the stream. ``status`` is the HTTP status, and ``reason`` is the reason code, if any."""

    def __init__(self, text: str, status: int, reason: str) -> None:
        super().__init__(text)
        self.status, self.reason = status, reason


class UpdateStream:
    """One sidecar's configuration stream: connects, yields updates and reconnects.

    The sidecar passes through these phases, which outlast a reconnection:

    - Starting, until ``_configured``: no update has had the upstreams yet. The agent may then use its cache.
    - Serving: it applies and acknowledges updates.
    - ``is_leaving``: the agent has deregistered it. This ends with the drain time, or with a new registration.
    - ``_draining``: this process is stopping. Its acknowledgements say so, and a lost agent is no longer logged.

    The last two can overlap. ``replaced`` and ``_finished`` say why the process stops: another one has taken over, or
    the wrapped command has succeeded. A process that was replaced does not report that it has finished.

    ``_upstreams_known`` and ``_former_sent`` belong to one connection, and are cleared when it opens. The former
    instances are sent only after the upstreams are known.
    """

    def __init__(
        self,
        agent: AgentEndpoint,
        sidecar_id: str,
        definition: dict[str, Any],
        traffic: TrafficReports,
        prober: Prober,
        *,
        log: Callable[[str], None],
        on_applied: Callable[[], None],
        replaces: str = "",
        shared: bool = False,
        wraps_app: bool = False,
        network: str = "",
        namespace_flags: str | None = None,
        app_error: Callable[[], str] = str,
    ) -> None:
        """``replaces`` identifies the process whose stream this process takes over, if any. ``shared``: this process
        is a shared proxy. ``wraps_app``: the app is its command. ``network``: see `NETWORK_HEADER`.

        If the app has its own network namespace, ``namespace_flags`` are the flags that selected it, and
        ``app_error`` returns why the app cannot be reached there.
        """
        self._replaces, self._shared = replaces, shared
        self._is_taking_over = bool(replaces)
        self._wraps_app = wraps_app
        self._network = network
        self._namespace_flags, self._app_error = namespace_flags, app_error
        self.no_takeover_pending = asyncio.Event()
        """Cleared while another process is about to take over the stream. Losing the stream is then not reported."""
        self.no_takeover_pending.set()
        self.replaced = False
        """Whether another process has taken over. This one still applies updates while its calls drain."""
        self.token_error = ""
        """Why the ACL token was rejected; empty while it is valid."""
        self.is_leaving = False
        """Whether the sidecar was deregistered, and is in its drain time."""
        self._configured = False
        self._lineage = ""
        self._agent = agent
        self._stream_path = f"/v1/agent/connect/proxy/{_quote(sidecar_id)}/stream"
        self._ack_path = f"/v1/agent/connect/answer/{_quote(sidecar_id)}"
        self._upstreams_path = f"/v1/agent/connect/upstreams/{_quote(sidecar_id)}"
        self._dns_path = f"/v1/agent/connect/dns/{_quote(sidecar_id)}?aliases"
        self.on_demand = UpstreamRequests(self._request_upstreams)
        self._ack_task: asyncio.Task[None] | None = None
        self._body = msgspec.json.encode(definition)
        self._log = log
        self._on_applied = on_applied
        """Called after each update that the sidecar has applied."""
        self._traffic, self._prober = traffic, prober
        """Traffic reports and probe results are sent to the agent with the acknowledgements."""
        traffic.on_call, prober.on_outcome = self.schedule_ack, self._send_fresh_ack
        self._failure_timer: asyncio.TimerHandle | None = None
        """The timer that checks for new failures while traffic is being watched."""
        self._former = FormerInstances()
        self._former_sent = True
        """Whether the agent has been told which instances the sidecar used before this stream opened."""
        self._upstreams_known = False
        """Whether the agent has sent the upstreams on this stream."""
        self._delta_decoder = DeltaDecoder()
        self._draining = False
        self._finished = False
        self._version = 0
        """The version of the last applied update."""
        self._decoder = msgspec.json.Decoder(SidecarUpdate)
        self._client: AgentClient | None = None
        self._response: Response | None = None

    async def open(self, wait_s: float, on_unverified_token: Callable[[], None]) -> None:
        """Open the stream for the first time. Raises `StreamRejected`, or `StreamError` after ``wait_s``.

        ``on_unverified_token`` is called once if it has to wait for a server to verify the ACL token.
        """
        loop = asyncio.get_running_loop()
        started = loop.time()
        deadline = started + wait_s
        backoff, has_logged = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S, factor=1.6, jitter=0.0), False
        while True:
            backoff_s = backoff.next_s()
            try:
                self._response = await self._dial()
                return
            except StreamRejected as error:
                retry_until = {STREAM_IN_USE: started + RESERVED_WAIT_S, TOKEN_UNVERIFIED: deadline}.get(
                    error.reason, started
                )
                if loop.time() >= retry_until:
                    raise
                if error.reason == TOKEN_UNVERIFIED and not has_logged:
                    has_logged = True
                    on_unverified_token()
            except StreamError:
                if loop.time() + backoff_s > deadline:
                    raise
            await asyncio.sleep(backoff_s)

    async def updates(self) -> AsyncGenerator[SidecarUpdate]:
        """Yield updates forever."""
        backoff = Backoff(BACKOFF_MIN_S, BACKOFF_MAX_S, factor=1.6)
        last_logged = ""
        """The last message logged about the lost connection; empty while connected."""
        while True:
            can_resume = not self._shared  # a shared proxy must not register a leaving sidecar again
            try:
                self._traffic.reset()
                response = self._response or await self._dial()
                self._response = None
                self._former_sent = self._upstreams_known = False
                self._version = 0
                self.on_demand.reset()
                async with aclosing(self._lines(response)) as lines:
                    async for line in lines:
                        if last_logged:
                            self._log("reconnected to the agent")
                        last_logged = ""
                        backoff.reset()
                        update = self.on_demand.complete(self.read(line))
                        self._configured |= update.upstreams is not None
                        self.token_error = update.token_error or ""
                        yield self._handle_control(update)
                        self._version = update.version
                        self._on_applied()
                        self._upstreams_known |= update.upstreams is not None
                        self._acknowledge()
                message = "lost the agent: it closed the stream"
            except StreamRejected as error:
                message = f"the agent no longer accepts this sidecar: {error}"
                if self._rejects_token(error) and not self.token_error:
                    self.token_error = f"the agent rejects its ACL token: {error}"
                    yield SidecarUpdate(version=self._version, registered=False)
                    self._on_applied()
                if error.reason == STREAM_IN_USE:
                    self.replaced = self.replaced or self._draining or self.is_leaving
                elif error.reason != TOKEN_UNVERIFIED:
                    can_resume = False
            except StreamError as error:
                message = last_logged or f"lost the agent: {error}"
            except (ValueError, RecursionError) as error:
                message = f"cannot parse an update from the agent: {error}"
            if self.is_leaving and not can_resume:  # it would not learn of a denial, so its drain ends
                self.is_leaving = False
                yield SidecarUpdate(version=self._version, registered=False)
                self._on_applied()
            if not self.no_takeover_pending.is_set():
                await self.no_takeover_pending.wait()
                continue
            if message != last_logged and not self._draining and not self.token_error:
                last_logged = message
                self._log(f"{message}; keeping the last configuration and retrying")
            await asyncio.sleep(backoff.next_s())

    def _handle_control(self, update: SidecarUpdate) -> SidecarUpdate:
        """Act on the sections that are not configuration, and return the others."""
        if update.leaving or update.registered is not None:
            self.is_leaving = bool(update.leaving)
        if update.leaving:
            self._traffic.make_due()
        if update.lineage is not None:
            self._lineage = update.lineage
        if update.watch is not None:
            self._traffic.watch(update.watch)
            self._poll_failures()
        if update.probes is not None:
            self._prober.start(update.probes)
        if update.count_calls:
            self._traffic.wants_count = True
            self._send_fresh_ack()
        return msgspec.structs.replace(update, watch=None, probes=None, leaving=None, count_calls=None, lineage=None)

    def _rejects_token(self, error: StreamRejected) -> bool:
        """Whether an error means that the token is not valid.

        A sidecar that has no token keeps serving, because ACLs may have just been enabled.
        """
        return error.status == 403 and error.reason != TOKEN_UNVERIFIED and self._agent.has_token

    def read(self, line: bytes) -> SidecarUpdate:
        """Decode an update, expanding a delta to whole sections.

        Raises ValueError if it is malformed, or is a delta that does not apply to the previous state.
        """
        update = self._delta_decoder.apply_delta(self._decoder.decode(line))
        if update.upstreams is not None:
            self._former.update(update.upstreams)
        return update

    def _poll_failures(self) -> None:
        """Report immediately when calls begin to fail."""
        if self._failure_timer is not None:
            self._failure_timer.cancel()
        if self._traffic.is_watched:
            self._failure_timer = asyncio.get_running_loop().call_later(FAILURE_POLL_S, self._poll_failures)
            if self._traffic.failures_started():
                self._send_fresh_ack()

    def announce_drain(self) -> None:
        """Report that the sidecar is draining, so that callers use other instances."""
        self._draining = True
        self._send_fresh_ack()

    def announce_takeover(self) -> None:
        """Expect another process to take over. The agent then wants no reports from this one, so send one now."""
        self.no_takeover_pending.clear()
        if self._traffic.make_due():
            self._send_fresh_ack()

    def finish_takeover(self) -> None:
        """Report that the previous process, if any, has handed over. It opens a stream of its own at that point."""
        if self._is_taking_over:
            self._is_taking_over = False
            self._send_fresh_ack()

    async def report_now(self) -> None:
        """Report the calls since the last report, which would be lost with this process."""
        if self._traffic.make_due() and not self.replaced:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._send_ack(), FINISH_TIMEOUT_S)

    async def announce_finish(self) -> None:
        """Report that the wrapped command has succeeded, so that the sidecar's exit is not taken for a failure."""
        self._finished = self._traffic.is_requested and not self.replaced
        if self._finished:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._send_ack(), FINISH_TIMEOUT_S)

    async def close(self) -> None:
        """Close the connection. Idempotent."""
        await self._prober.close()
        await self.on_demand.close()
        if self._failure_timer is not None:
            self._failure_timer.cancel()
        if self._ack_task is not None:
            ack_task, self._ack_task = self._ack_task, None
            ack_task.cancel()
            await asyncio.gather(ack_task, return_exceptions=True)
        self._response = None
        if self._client is not None:
            self._client.close()
            self._client = None

    async def _dial(self) -> Response:
        """Send the registration. Raises :class:`StreamError` or :class:`StreamRejected`."""
        self._client = self._client or AgentClient(self._agent)
        try:
            response = await self._client.post(self._stream_path, self._headers(), self._body)
            if response.status == 200:
                return response
            with closing(response):
                text = (await response.read()).decode(errors="replace").strip()
        except OSError as error:
            raise StreamError(_describe(error)) from None
        reason = reason_code(response.headers.get(REASON_HEADER.lower()), response.status, text)
        if reason in LEADERLESS or response.status in (429, 503):
            raise AgentNotReady(text)
        raise StreamRejected(text or f"the agent returned status {response.status}", response.status, reason)

    def _acknowledge(self) -> None:
        """Acknowledge the last update, so that the agent can detect a hung sidecar.

        One acknowledgement may cover several updates. A command may be waiting for it, so it follows one that is
        in flight at once.
        """
        if self._ack_task is None or self._ack_task.done():
            self._ack_task = asyncio.get_running_loop().create_task(self._send_acks())

    async def _send_acks(self) -> None:
        version = None
        while version != self._version:
            version = self._version
            await self._send_ack()

    def _send_fresh_ack(self) -> None:
        """Send a new acknowledgement. If one is in flight, wait for it first."""
        if self._ack_task is None or self._ack_task.done():
            self._acknowledge()
        else:
            self._ack_task.add_done_callback(lambda _: None if self._ack_task is None else self._acknowledge())

    def schedule_ack(self) -> None:
        """Schedule an acknowledgement shortly, batching what accumulates until then."""
        asyncio.get_running_loop().call_later(TAP_BATCH_S, self._send_fresh_ack)

    async def _send_ack(self) -> None:
        open_calls = await self._traffic.take_open_calls()
        while self._client is not None:
            former = self._former.by_upstream() if self._upstreams_known and not self._former_sent else {}
            now = asyncio.get_running_loop().time()
            ack = msgspec.structs.replace(
                self._traffic.next_ack(now, self._version),
                former_endpoints=former,
                draining=self._draining,
                finished=self._finished,
                is_taking_over=self._is_taking_over,
                open_calls=open_calls,
                app_error=self._app_error(),
                probe_reports=tuple(self._prober.take_results()),
            )
            body = to_json(ack) if ack != SidecarAck() else b""
            try:
                async with asyncio.timeout(ACK_TIMEOUT_S):
                    status, _ = await self._client.put(self._ack_path, self._headers(), body)
            except OSError:
                return  # the stream detects a lost agent, and the next update is acknowledged again
            accepted = status == 200
            if accepted and ack.traffic is not None:
                self._traffic.mark_reported(ack.traffic, now)
            if self._former_sent or not self._upstreams_known:
                return
            if former == self._former.by_upstream():
                self._former_sent = accepted
                return

    async def _request_upstreams(self, names: list[str]) -> bool:
        """Ask the agent for these on-demand upstreams, and return whether it has accepted the request."""
        return await self._put(self._upstreams_path, names) is not None

    async def query_dns(self, query: bytes, udp: bool) -> DnsMessage:
        """Return the agent's response to a DNS query under the sidecar's ACL token; empty if there is none."""
        body = await self._put(self._dns_path, DnsMessage(query, udp))
        return msgspec.json.decode(body, type=DnsMessage) if body else DnsMessage()

    async def _put(self, path: str, body: object) -> bytes | None:
        """Return the body of the agent's response, or None if the request has failed."""
        if self._client is None:
            return None
        try:
            async with asyncio.timeout(ACK_TIMEOUT_S):
                status, content = await self._client.put(path, self._headers(), to_json(body))
        except OSError:
            return None
        return content if status == 200 else None

    def _headers(self) -> dict[str, str]:
        replaces = {REPLACES_HEADER: self._replaces} if self._replaces else {}
        if self.replaced:
            replaces = {REPLACED_HEADER: "1"}
        return {
            "Content-Type": "application/json",
            PID_HEADER: str(os.getpid()),
            NETWORK_HEADER: self._network,
            **PROXY_HEADERS,
            **({} if self._configured else {STARTING_HEADER: "1"}),
            **({} if self._namespace_flags is None else {NAMESPACED_HEADER: _quote(self._namespace_flags)}),
            **({SHARED_HEADER: "1"} if self._shared else {}),
            **({WRAPS_APP_HEADER: "1"} if self._wraps_app else {}),
            **({LINEAGE_HEADER: self._lineage} if self._lineage else {}),
            **replaces,
        }

    async def _lines(self, response: Response) -> AsyncGenerator[bytes]:
        buffer = bytearray()
        try:
            async for chunk in response.blocks():
                buffer += chunk
                if b"\n" not in chunk:
                    if len(buffer) > MAX_LINE_BYTES:
                        raise StreamError(f"a line of more than {MAX_LINE_BYTES} bytes")
                    continue
                *complete, rest = bytes(buffer).split(b"\n")
                buffer = bytearray(rest)
                for line in complete:
                    if line.strip():
                        yield line
        except OSError as error:
            raise StreamError(_describe(error)) from None
        finally:
            response.close()


def _describe(error: OSError) -> str:
    return "timed out" if isinstance(error, TimeoutError) else reason_of(error)


def _quote(text: str) -> str:
    return quote(text, safe="", errors="surrogateescape")
