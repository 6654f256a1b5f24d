"""Runs a case directly and through the proxies, and describes the differences."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

from proxy.http.h2.endpoint import STREAM_WINDOW_BYTES
from tests.property.transfers import http1, http2
from tests.property.transfers.cases import ENVOY_ROUTES, Call, Case, Event, Observations, Pace, Received
from tests.property.transfers.envoy import Envoy
from tests.property.transfers.paths import Proxies, alpn_of, certificates, proxies
from tests.property.transfers.wire import Wire, meanwhile, new_socket
from tests.support.timing import socket_time

CASE_TIMEOUT_S = 400.0
"""In virtual time. The generator's slowest case takes half of it."""
SETTLE_S = 10.0
"""How soon after the client and the server have finished a draining proxy must have stopped."""
BUFFERED_BYTES_MIN = 70_000
"""On loopback, Envoy transmits an early HTTP/1.1 response of this size before it resets the connection."""


class Server:
    """The server of a case."""

    def __init__(self, case: Case, listener: socket.socket) -> None:
        self.seen = Observations(case)
        self.port: int = listener.getsockname()[1]
        self._case, self._listener = case, listener
        self.connections: list[asyncio.Task[None]] = []

    async def accept(self) -> None:
        while True:
            sock, _ = await asyncio.get_running_loop().sock_accept(self._listener)
            self.connections.append(asyncio.create_task(self._serve(sock)))
            self.connections[-1].add_done_callback(lambda _, sock=sock: sock.close())  # type: ignore[misc]

    async def _serve(self, sock: socket.socket) -> None:
        case = self._case
        wire = Wire(sock, case.server_reads, case.server_writes)
        with suppress(ConnectionError):
            if case.route == "terminating-tls":
                await wire.start_tls(certificates(alpn_of(case.server)).server, server=True)
            if case.server == "h2":
                await http2.Server(case, wire, self.seen).run()
            else:
                await http1.serve(case, wire, self.seen)


@asynccontextmanager
async def serving(case: Case, port: int = 0) -> AsyncIterator[Server]:
    with new_socket(small_buffers=case.small_buffers) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("127.0.0.1", port))
        listener.listen()
        server = Server(case, listener)
        try:
            async with meanwhile(server.accept()):
                yield server
        finally:
            for task in server.connections:
                task.cancel()
            for result in await asyncio.gather(*server.connections, return_exceptions=True):
                if isinstance(result, Exception):
                    raise result


@asynccontextmanager
async def connected(case: Case, port: int) -> AsyncIterator[Wire]:
    with new_socket(small_buffers=case.small_buffers) as sock:
        await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", port))
        wire = Wire(sock, case.client_reads, case.client_writes)
        if case.route == "ingress-tls":
            await wire.start_tls(certificates(alpn_of(case.client)).client, server=False)
        yield wire


async def _call_in_http1(case: Case, port: int, seen: Observations, first: int = 0) -> None:
    async with connected(case, port) as wire:
        resume_at = await http1.Client(case, wire, seen, first).run()
    if resume_at is not None:
        seen.responses[resume_at] = Received()
        await _call_in_http1(replace(case, pipelines=False), port, seen, resume_at)  # as RFC 9112, 9.3.2 requires


async def _call(case: Case, port: int, seen: Observations) -> None:
    if case.client == "h2":
        async with connected(case, port) as wire:
            await http2.Client(case, wire, seen).run()
    else:
        await _call_in_http1(case, port, seen)
    last = case.calls[-1]
    while last.request.framing == "eof" and seen.responses[-1].end == "complete" != seen.requests[-1].end:
        await socket_time.pause(1)  # a stream's upload may outlast its client


async def directly(case: Case) -> Observations:
    """Run a case without proxies. If a gateway would translate, the client speaks the server's protocol."""
    client = case.client if (case.client == "h2") == (case.server == "h2") else case.server
    case = replace(case, route="sidecars", client=client)
    async with serving(case) as server, asyncio.timeout(CASE_TIMEOUT_S):
        await _call(case, server.port, server.seen)
    return server.seen


async def through_proxies(case: Case, envoy: Envoy | None = None) -> tuple[Observations, list[str]]:
    """Run a case through its proxies. Also return what else has gone wrong."""
    problems: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: problems.append(f"unhandled: {context}"))
    if envoy is not None:
        socket_time.stop_while(envoy.is_busy)
    async with (
        serving(case, envoy.server_port if envoy else 0) as server,
        proxies(case, server.port, envoy) as path,
        meanwhile(_make_happen(case.event, path, server.seen)) as event,
    ):
        try:
            async with asyncio.timeout(CASE_TIMEOUT_S):
                await _call(case, path.port, server.seen)
        except TimeoutError:
            problems.append("the transfer hangs")
        if not await _settles(case, path, server, event):
            problems.append("a proxy keeps the client's connection, or does not finish draining")
    return server.seen, problems


async def _make_happen(event: Event | None, path: Proxies, seen: Observations) -> None:
    if event is not None:
        await seen.server_was_called.wait()
        await socket_time.pause(event.after_s)
        await path.apply(event)


async def _settles(case: Case, path: Proxies, server: Server, event: asyncio.Task[None]) -> bool:
    """Wait until the proxies have released the client's connection, and the event is over."""
    last = case.calls[-1]
    # The server of an unfinished call may still be busy with it, at its own pace.
    is_unfinished = last.gives_up or last.request.cut or last.responds == "instead"
    limit_s = SETTLE_S + (_duration_s(case.server_reads, case) + _duration_s(case.server_writes, case))
    for _ in range(int(4 * (limit_s if is_unfinished else SETTLE_S + case.server_reads.pause_s))):
        is_over = event.done() or not server.seen.server_was_called.is_set()
        if is_over and not path.caller.sidecar.upstreams.live_calls():
            return True
        await socket_time.pause(0.25)
    return False


def _duration_s(pace: Pace, case: Case) -> float:
    size = max(case.calls[-1].request.size, case.calls[-1].response.size)
    return pace.pause_s + (size / pace.bytes_per_s if pace.bytes_per_s else 0.0)


def _is_reset_early(case: Case, call: Call, direct: Received, proxied: Received) -> bool:
    """Whether the caller got the start of an early response that Envoy may cut, and then an error."""
    is_early = case.route in ENVOY_ROUTES and case.parses_http and call.responds == "instead"
    is_cut = proxied.end == "error" and proxied.statuses == direct.statuses and proxied.is_start_of(call.response)
    return is_early and is_cut and _is_too_large_for_envoy(case, call.response.size)


def _is_too_large_for_envoy(case: Case, size: int) -> bool:
    """`Difference.LARGE_EARLY_RESPONSE` in HTTP/2, and otherwise `Difference.EARLY_RESPONSE`."""
    if case.client == "h2":
        return size >= (case.window if case.calls_envoy else STREAM_WINDOW_BYTES)
    return not case.calls_envoy and case.client_reads.is_slow and size > BUFFERED_BYTES_MIN


def _summary(case: Case, seen: Observations) -> dict[str, object]:
    """Return what must be equal. A reset discards the data in transit, so its extent is left to chance."""
    summary: dict[str, object] = {}
    # Envoy drops what it has buffered when Lictor resets a truncated response.
    envoy_parses = case.route in ENVOY_ROUTES and case.parses_http  # `Difference.TRUNCATED_RESPONSE`
    drops_buffer = (case.route == "envoy-caller" or envoy_parses) and bool(case.calls[-1].response.cut)
    for index, (call, request, response) in enumerate(zip(case.calls, seen.requests, seen.responses, strict=True)):
        if call.request.cut:
            summary[f"the end of request {index}"] = request.end
            continue
        if drops_buffer and case.pipelines and case.client != "h2":  # the earlier responses may be in that buffer
            summary[f"response {index} is correct or fails"] = response.is_start_of(call.response)
        else:
            is_reset = call.response.cut == "reset" or (bool(call.response.cut) and drops_buffer)
            summary[f"response {index}"] = response.summary(may_lose_data=is_reset or call.gives_up)
        if call.responds != "instead":
            summary[f"request {index}"] = request.summary(may_lose_data=False)
    if case.server != "h2" and case.client != "h2":
        summary["a clean close"] = seen.closed_cleanly
    return summary


def differences(case: Case, envoy: Envoy | None = None) -> list[str]:
    """Return how a case differs through its proxies; empty if it does not."""
    direct = socket_time.run(directly(case))
    expected = _summary(case, direct)
    seen, problems = socket_time.run(through_proxies(case, envoy))
    actual = _summary(case, seen)
    for index, call in enumerate(case.calls):
        if _is_reset_early(case, call, direct.responses[index], seen.responses[index]):
            expected.pop(f"response {index}", None)
            expected.pop("a clean close", None)
    changed = [key for key in expected if expected[key] != actual[key]]
    return [f"{key}: {expected[key]} became {actual[key]}" for key in changed] + problems
