"""The configuration stream: an initial rejection is fatal, later failures are retried, and chunking is irrelevant."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from types import SimpleNamespace

import pytest
from aiohttp import web

from cli.api.client import Api
from cli.errors import NoAgent, NoLeader, Rejected, exit_code_of
from node.processes.sidecar.agent_stream import agent_endpoint, open_stream, run_check
from proxy.control.probes import Prober
from proxy.control.stream import UpdateStream
from proxy.control.traffic_reports import TrafficReports
from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.proxy.sidecar_headers import (
    PID_HEADER,
)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


@asynccontextmanager
async def agent(handler: Handler) -> AsyncIterator[str]:
    """Serve the stream's path."""
    app = web.Application()
    app.router.add_post("/v1/agent/connect/proxy/{id}/stream", handler)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    try:
        yield f"127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


def unused_parts() -> tuple[TrafficReports, Prober]:
    """Return what reports of calls and makes trial calls, for a sidecar that is asked for neither."""
    return TrafficReports(SimpleNamespace(providers_to_refresh=tuple, has_old_tls=False), 0.0), Prober(
        None, run_check
    )


def _stream(address: str, said: list[str] | None = None) -> UpdateStream:
    return UpdateStream(
        agent_endpoint(Api(address)),
        "web-1/x",
        {"ID": "web-1/x"},
        *unused_parts(),
        log=(said if said is not None else []).append,
        on_applied=lambda: None,
    )


def _line(version: int, roots: int = 0) -> bytes:
    return json.dumps({"Version": version, "Roots": ["r" * 1000] * roots}).encode() + b"\n"


async def _take(stream: UpdateStream, count: int) -> list[SidecarUpdate]:
    found: list[SidecarUpdate] = []
    async with asyncio.timeout(10), aclosing(stream.updates()) as updates:
        async for update in updates:
            found.append(update)
            if len(found) == count:
                break
    await stream.close()
    return found


async def test_lines_are_parsed_regardless_of_chunking() -> None:
    async def handler(request: web.Request) -> web.StreamResponse:
        assert request.match_info["id"] == "web-1/x"
        assert int(request.headers[PID_HEADER]) > 0
        assert await request.json() == {"ID": "web-1/x"}
        response = web.StreamResponse()
        await response.prepare(request)
        data = _line(1) + b"\n" + _line(2, roots=500) + _line(3)
        for start in range(0, len(data), 7919):
            await response.write(data[start : start + 7919])
        return response

    async with agent(handler) as address:
        stream = _stream(address)
        await open_stream(stream, Api(), 1)
        updates = await _take(stream, 3)
    assert [update.version for update in updates] == [1, 2, 3]
    assert updates[1].roots is not None
    assert len(updates[1].roots) == 500


async def test_a_lost_agent_is_dialled_again() -> None:
    dialled = 0
    said: list[str] = []

    async def handler(request: web.Request) -> web.StreamResponse:
        nonlocal dialled
        dialled += 1
        if dialled == 2:
            return web.Response(status=503, text="stopping")
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(_line(dialled))
        return response

    async with agent(handler) as address:
        stream = _stream(address, said)
        await open_stream(stream, Api(), 1)
        updates = await _take(stream, 2)
    assert [update.version for update in updates] == [1, 3]
    assert len([text for text in said if "lost the agent" in text]) == 1
    assert said[-1].startswith("reconnected to the agent")


async def test_garbage_is_ignored_and_not_fatal() -> None:
    dialled = 0

    async def handler(request: web.Request) -> web.StreamResponse:
        nonlocal dialled
        dialled += 1
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"<html>\n" if dialled == 1 else _line(7))
        return response

    async with agent(handler) as address:
        stream = _stream(address)
        await open_stream(stream, Api(), 1)
        assert (await _take(stream, 1))[0].version == 7


async def test_a_second_sidecar_is_rejected_with_the_agents_message() -> None:
    async def handler(request: web.Request) -> web.StreamResponse:
        return web.Response(status=409, text="web-1 has a sidecar already: pid 42, since 10:00:00")

    async with agent(handler) as address:
        stream = _stream(address)
        with pytest.raises(Rejected, match="pid 42") as error:
            await open_stream(stream, Api(), 1)
        assert exit_code_of(error.value) == 1
        await stream.close()


async def test_waiting_for_an_election_is_bounded() -> None:
    dialled = 0

    async def handler(request: web.Request) -> web.StreamResponse:
        nonlocal dialled
        dialled += 1
        return web.Response(status=500, text="No cluster leader")

    async with agent(handler) as address:
        stream = _stream(address)
        with pytest.raises(NoLeader):
            await open_stream(stream, Api(), 0.5)
        await stream.close()
    assert dialled > 1


async def test_an_unreachable_agent_at_startup_is_an_error(unused_tcp_port: int) -> None:
    stream = _stream(f"127.0.0.1:{unused_tcp_port}")
    with pytest.raises(NoAgent, match="lictor cluster up"):
        await open_stream(stream, Api(), 1)
    await stream.close()


async def test_a_reopened_stream_sends_the_agent_its_former_targets() -> None:
    def upstreams(*ids: str, deregistered: tuple[str, ...] = ()) -> bytes:
        def rows(names: tuple[str, ...]) -> list[dict[str, object]]:
            return [
                {"Node": "n", "Address": "10.0.0.1", "Port": 1, "Service": "web", "ServiceID": name} for name in names
            ]

        spec = {"Name": "web", "Service": "web", "BindAddress": "", "BindPort": 1}
        more = {"Endpoints": rows(ids), "Deregistered": rows(deregistered)}
        return json.dumps({"Version": 1, "Upstreams": [spec | more]}).encode() + b"\n"

    dialled = 0
    answers: list[bytes] = []
    answered = asyncio.Event()
    fail = True

    async def answer(request: web.Request) -> web.Response:
        nonlocal fail
        body = await request.read()
        answered.set()
        if b"Left" in body and fail:
            fail = False
            return web.Response(status=404)
        answers.append(body)
        return web.Response()

    async def handler(request: web.Request) -> web.StreamResponse:
        nonlocal dialled
        dialled += 1
        response = web.StreamResponse()
        await response.prepare(request)
        if dialled == 1:
            for line in (upstreams("a", "b", "c"), upstreams("b", "c"), upstreams("c", deregistered=("b",))):
                answered.clear()
                await response.write(line)
                await answered.wait()
            return response
        await response.write(json.dumps({"Version": 1, "Roots": []}).encode() + b"\n")
        await response.write(upstreams("d"))
        while len(answers) < 20:
            answered.clear()
            await response.write(_line(2))
            await answered.wait()
        return response

    app = web.Application()
    app.router.add_post("/v1/agent/connect/proxy/{id}/stream", handler)
    app.router.add_put("/v1/agent/connect/answer/{id}", answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    stream = _stream(f"127.0.0.1:{runner.addresses[0][1]}")
    await open_stream(stream, Api(), 1)
    await _take(stream, 12)
    await runner.cleanup()
    said = [json.loads(body) for body in answers if b"Left" in body]
    assert len(said) == 1, "once, when it was taken"
    assert [one["ServiceID"] for one in said[0]["Left"]["web"]] == ["a", "c"]


async def _updates_after_deregistration(
    later: Callable[[], web.Response], *, shared: bool = False
) -> tuple[list[SidecarUpdate], UpdateStream]:
    """End the stream during a drain. The agent then responds with 503 once, and afterwards with ``later``."""
    responses = [
        web.Response(body=_line(1) + b'{"Version": 2, "Leaving": true}\n'),
        web.Response(status=503),
    ]

    async def handler(request: web.Request) -> web.StreamResponse:
        return responses.pop(0) if responses else later()

    async with agent(handler) as address:
        stream = UpdateStream(
            agent_endpoint(Api(address, token="secret")),
            "egress",
            {},
            *unused_parts(),
            log=lambda _: None,
            on_applied=lambda: None,
            shared=shared,
        )
        await open_stream(stream, Api(), 1)
        return (await _take(stream, 3))[1:], stream


async def test_a_new_registration_cancels_the_drain() -> None:
    updates, stream = await _updates_after_deregistration(
        lambda: web.Response(body=b'{"Version": 7, "Registered": true}\n')
    )
    assert [(update.version, update.registered) for update in updates] == [(2, None), (7, True)]
    assert not stream.is_leaving


async def test_a_rejected_token_ends_the_drain() -> None:
    updates, stream = await _updates_after_deregistration(lambda: web.Response(status=403, text="ACL not found"))
    assert updates[1].registered is False
    assert "ACL not found" in stream.token_error


@pytest.mark.parametrize(("status", "shared"), [(404, False), (503, True)])
async def test_a_drain_ends_if_its_stream_cannot_be_resumed(status: int, shared: bool) -> None:
    updates, stream = await _updates_after_deregistration(lambda: web.Response(status=status), shared=shared)
    assert (updates[1].registered, stream.token_error) == (False, "")


async def test_an_agent_that_dies_is_reported_in_plain_words() -> None:
    said: list[str] = []

    async def handler(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(_line(1))
        assert request.transport is not None
        request.transport.close()
        return response

    async with agent(handler) as address:
        stream = _stream(address, said)
        await open_stream(stream, Api(), 1)
        await _take(stream, 2)
    assert said[0].startswith("lost the agent: the connection was closed unexpectedly;")
