"""A transfer ends through Lictor as it does directly, whatever its pace and however either side ends it.

``python -m tests.property.transfers`` tries new seeds. The tests of timeouts cover the deliberate differences.
"""

import asyncio
import re
from dataclasses import replace
from typing import Any

import pytest

from proxy.http.options import HttpOptions
from proxy.listeners.ingress_upstream import HEAD_TIMEOUT_S, IDLE_TIMEOUT_S, STREAM_IDLE_TIMEOUT_S
from proxy.listeners.slow_clients import MIN_RATE_WINDOW_S
from proxy.mux.core import CLOSE_STALL_S
from proxy.net.closing import LINGER_S, LINGER_S_MAX, STALL_S
from tests.property.transfers.cases import ENVOY_ROUTES, HUGE, Body, Call, Case, Event, Pace, generate
from tests.property.transfers.compare import connected, differences, serving, through_proxies
from tests.property.transfers.envoy import running_envoy
from tests.property.transfers.paths import CA, proxies
from tests.property.transfers.wire import Wire, meanwhile
from tests.support.envoy.sidecars import need_envoy
from tests.support.promises import eventually
from tests.support.timing import socket_time
from tests.support.timing.socket_time import in_socket_time, pause

SEEDS = range(150)
SETTLING_S = 6.0
"""Passes slowly enough for the kernel's timers, which fill a peer's receive buffer completely."""
SLOW = Pace(50_000, 25_000)
LARGE = Body(1_000_000)
GET = b"GET /0 HTTP/1.1\r\nhost: shop.example\r\n"
GET_AND_CLOSE = GET + b"connection: close\r\n\r\n"
POST = b"POST /0 HTTP/1.1\r\nhost: shop.example\r\ncontent-length: 1\r\n\r\nx"


def one_call(call: Call, **fields: object) -> Case:
    return replace(Case("sidecars", "http/1.1", "http/1.1", (call,), small_buffers=True), **fields)  # type: ignore[arg-type]


DOWNLOAD = Call(response=LARGE, client_closes=True)
TRUNCATED = Call(response=replace(LARGE, cut="close"))
UPLOAD_AFTER_REPLY = Call(Body(HUGE, "eof"), Body(1, "eof"), responds="during", half_closes=True)
STREAM = {"client": "stream", "server": "stream", "parses_http": False}
KNOWN = {
    "a slow download that ends its connection": one_call(DOWNLOAD, client_reads=SLOW),
    "the same over TLS": one_call(DOWNLOAD, client_reads=SLOW, route="ingress-tls"),
    "the same from a sidecar that relays TCP": one_call(DOWNLOAD, client_reads=SLOW, route="tcp-caller"),
    "a download that outlasts every limit": one_call(DOWNLOAD, client_reads=Pace(4000, 25_000)),
    "an HTTP/2 download during a drain": one_call(
        Call(response=LARGE),
        client="h2",
        server="h2",
        window=1 << 24,
        client_reads=SLOW,
        event=Event("drain", True, 0),
    ),
    "a server that dies": one_call(TRUNCATED, client_reads=SLOW),
    "an HTTP/2 server that dies": one_call(TRUNCATED, client="h2", server="h2", client_reads=SLOW),
    "a client that stops a rejected upload": one_call(
        Call(LARGE, LARGE, expects_continue=True, responds="instead", server_closes=True, half_closes=True)
    ),
    "a client that half-closes and pauses": one_call(
        Call(Body(20_000), Body(HUGE), responds="during", half_closes=True),
        client_writes=Pace(20_000, 10_000),
        client_reads=Pace(pause_at=1, pause_s=25),
    ),
    "a server that reads an upload long after its client has half-closed": one_call(
        Call(Body(300_000), Body(1, "eof"), responds="during", server_closes=True, half_closes=True),
        small_buffers=False,
        server_reads=Pace(20_000, 20_000),
    ),
    "an upload that outlasts its client during a drain": one_call(
        UPLOAD_AFTER_REPLY, **STREAM, server_reads=Pace(500_000, 500_000), event=Event("drain", True, 0)
    ),
    "the same when the server's sidecar drains": one_call(
        UPLOAD_AFTER_REPLY, **STREAM, server_reads=Pace(500_000, 500_000), event=Event("drain", False, 0)
    ),
}


@pytest.mark.parametrize("name", KNOWN)
def test_known_cases(name: str) -> None:
    assert differences(KNOWN[name]) == []


def test_generated_cases() -> None:
    assert {seed: found for seed in SEEDS if (found := differences(generate(seed)))} == {}


@pytest.mark.external
def test_generated_cases_with_envoy() -> None:
    need_envoy()
    with running_envoy(CA) as envoy:
        assert {seed: found for seed in SEEDS if (found := differences(generate(seed, ENVOY_ROUTES), envoy))} == {}


@pytest.mark.external
def test_envoy_cuts_a_large_rejection_of_an_unfinished_upload_for_a_slow_reader() -> None:
    need_envoy()
    call = Call(LARGE, Body(300_000), responds="instead", server_closes=True)
    case = one_call(call, route="envoys", client_writes=SLOW, client_reads=SLOW)
    assert differences(replace(case, route="sidecars")) == []
    with running_envoy(CA) as envoy:
        assert differences(replace(case, client_reads=Pace()), envoy) == []
        assert differences(replace(case, calls=(replace(call, response=Body(3000)),)), envoy) == []
        (loss,) = differences(case, envoy)
    assert re.search(r"complete became \[413\] \d+ bytes .* error$", loss)


@pytest.mark.external
def test_envoy_cuts_a_large_rejection_for_a_built_in_caller_that_reads_quickly() -> None:
    need_envoy()
    with running_envoy(CA) as envoy:

        def end_of(call: Call) -> str:
            seen, _ = socket_time.run(
                through_proxies(one_call(call, route="envoy-callee", small_buffers=False), envoy)
            )
            return seen.responses[0].end

        rejection = Call(Body(HUGE), LARGE, responds="instead", server_closes=True)
        assert "error" in (end_of(rejection) for _ in range(20)), "the caller's reads may overtake the reset"
        assert end_of(replace(rejection, response=Body(3000))) == "complete"
        assert end_of(replace(rejection, responds="after")) == "complete"


@pytest.mark.external
def test_envoy_cuts_an_early_http2_response_only_if_it_fills_the_callers_window() -> None:
    need_envoy()
    fills_window, to_slow_reader = (generate(seed, ENVOY_ROUTES) for seed in (586580202, 586580487))
    with running_envoy(CA) as envoy:

        def end_of(size: int, **fields: Any) -> str:
            call = replace(fills_window.calls[0], response=Body(size, "chunks"))
            seen, _ = socket_time.run(through_proxies(replace(fills_window, calls=(call,), **fields), envoy))
            return seen.responses[0].end

        assert differences(fills_window, envoy) == differences(to_slow_reader, envoy) == []
        assert end_of(65_534) == "complete"
        assert end_of(300_000, window=1 << 24) == "complete"
        assert end_of(131_071, route="envoy-callee") == "complete"
        assert "error" in (end_of(65_535) for _ in range(20)), "the client's new window may overtake the reset"


async def keep_sending(wire: Wire) -> None:
    while True:
        await pause(1)
        await wire.write(b"x")


WAITING_SERVER = one_call(Call(response=LARGE), server_writes=Pace(piece=1000, pause_at=1, pause_s=10_000))
TIMEOUTS = {
    "a client that never closes": (one_call(Call()), GET_AND_CLOSE, LINGER_S),
    "one that keeps sending": (one_call(Call()), GET_AND_CLOSE, LINGER_S_MAX),
    "one that does not read": (one_call(Call(response=Body(90_000))), GET_AND_CLOSE, STALL_S),
    "one that does not read TLS": (
        one_call(Call(response=Body(90_000)), route="ingress-tls"),
        GET_AND_CLOSE,
        STALL_S,
    ),
    "one that half-closes": (WAITING_SERVER, GET + b"\r\n", HttpOptions().half_close_timeout_s),
    "one that half-closes after an upload": (WAITING_SERVER, POST, HttpOptions().half_close_upload_timeout_s),
    "an incomplete head": (one_call(Call(), route="ingress"), GET, HEAD_TIMEOUT_S + LINGER_S),
    "an idle connection": (one_call(Call(), route="ingress"), GET + b"\r\n", IDLE_TIMEOUT_S + LINGER_S),
    "an idle response": (replace(WAITING_SERVER, route="ingress"), GET + b"\r\n", STREAM_IDLE_TIMEOUT_S),
    "a gateway's client that does not read": (
        one_call(Call(response=Body(HUGE)), route="ingress"),
        GET + b"\r\n",
        HEAD_TIMEOUT_S + MIN_RATE_WINDOW_S,
    ),
}


@pytest.mark.parametrize("name", TIMEOUTS)
@in_socket_time
async def test_a_peer_that_makes_no_progress_is_closed_at_its_timeout(name: str, monkeypatch) -> None:
    # The credit depends on the kernel's buffers. tests/unit/proxy/listeners/test_slow_clients.py has its bound.
    monkeypatch.setattr("proxy.listeners.slow_clients.CREDIT_WINDOWS_MAX", 0)
    case, request, timeout_s = TIMEOUTS[name]
    async with serving(case) as server, proxies(case, server.port, None) as path, connected(case, path.port) as wire:
        await wire.write(request)
        async with meanwhile(keep_sending(wire) if name == "one that keeps sending" else asyncio.sleep(0)):
            if name.startswith("one that half-closes"):
                await wire.read()
                await wire.write_eof()
            settling_s = min(SETTLING_S, timeout_s - 1)
            await asyncio.sleep(settling_s)
            await pause(timeout_s - 1 - settling_s)
            assert path.caller.sidecar.live_calls() == 1
            await eventually(lambda: not path.caller.sidecar.live_calls(), SETTLING_S + 4)


@pytest.mark.parametrize("size", [60_000, 150_000])
@in_socket_time
async def test_a_client_that_reads_too_late_gets_all_of_the_response_or_a_reset(size: int) -> None:
    case = one_call(Call(response=Body(size)))
    async with serving(case) as server, proxies(case, server.port, None) as path, connected(case, path.port) as wire:
        await wire.write(GET_AND_CLOSE)
        await asyncio.sleep(SETTLING_S)
        await pause(STALL_S + 2)
        assert path.caller.sidecar.live_calls() == 0
        received = b""
        try:
            while data := await wire.read():
                received += data
        except ConnectionResetError:
            assert size > 60_000, "the kernel had all of it"
        else:
            assert received.endswith(case.calls[0].response.content)


@in_socket_time
async def test_a_stream_that_gets_no_credit_is_reset_at_its_timeout() -> None:
    case = one_call(Call(response=Body(HUGE)), route="tcp-caller")
    async with serving(case) as server, proxies(case, server.port, None) as path, connected(case, path.port) as wire:
        await wire.write(GET_AND_CLOSE)
        await asyncio.sleep(SETTLING_S)
        (session,) = path.callee.sidecar._mesh.sessions  # type: ignore[union-attr]
        (stream,) = session.core.streams.values()
        stream.close()
        await pause(CLOSE_STALL_S - 1)
        assert not stream.closed
        await pause(4)
        assert stream.closed
        assert path.caller.sidecar.live_calls() == 0
