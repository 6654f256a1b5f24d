"""HTTP/2 upstreams whose instances drain, deregister, fail or do not exist."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import h2.events
import msgspec
import pytest

from tests.support.apps.grpc_echo import BOTH, UNARY
from tests.support.http.grpc_calls import counted, stage
from tests.support.http.raw_grpc import Raw
from tests.support.nodes.processes import a_free_port, need
from tests.support.promises import eventually, promptly
from tests.support.sidecars.agentless import Mesh, hang_up


async def test_killing_an_instance_fails_only_its_in_flight_calls() -> None:
    async with stage("b1", "b2") as s, s.channel() as channel:
        both = [channel.stream_stream(BOTH)() for _ in range(20)]
        for call in both:
            await call.write(b"")
        names = [await call.read() for call in both]
        assert set(names) == {b"b1", b"b2"}
        await s.servers["b1"].sidecar.close()
        for call, name in zip(both, names, strict=True):
            if name == b"b2":
                await call.write(b"")
                assert await call.read() == b"b2"
            else:
                with pytest.raises(grpc.aio.AioRpcError) as lost:
                    await call.read()
                assert lost.value.code() == grpc.StatusCode.UNAVAILABLE
            call.cancel()
        assert await counted(channel, 50) == {b"b2": 50}
        await eventually(lambda: s.leases() == 0)


async def test_an_instance_whose_app_is_down_is_skipped() -> None:
    async with stage("b1", "b2") as s, s.channel() as channel:
        await s.echoes["b1"].server.stop(0)
        assert await counted(channel, 50) == {b"b2": 50}


async def test_an_instance_that_drains_loses_no_call() -> None:
    async with stage("b1", "b2") as s, s.channel() as channel:
        assert set(await counted(channel, 50)) == {b"b1", b"b2"}
        calls = asyncio.create_task(counted(channel, 400))
        await asyncio.sleep(0)
        draining = asyncio.create_task(s.servers["b1"].sidecar.drain(10))
        assert sum((await calls).values()) == 400
        assert await counted(channel, 50) == {b"b2": 50}
        await draining


async def test_an_instance_that_left_the_catalog_loses_its_streams() -> None:
    async with stage("b1", "b2") as s, s.channel() as channel:
        calls: dict[bytes, Any] = {}
        while len(calls) < 2:
            call = channel.stream_stream(BOTH)()
            await call.write(b"")
            calls[await call.read()] = call
        s.endpoints = [one for one in s.endpoints if one.service_id != "b1"]
        await s.follow()
        with pytest.raises(grpc.aio.AioRpcError) as lost:
            async with promptly():
                await calls[b"b1"].read()
        assert lost.value.code() == grpc.StatusCode.UNAVAILABLE
        await calls[b"b2"].write(b"")
        assert await calls[b"b2"].read() == b"b2"
        calls[b"b2"].cancel()


async def test_draining_the_caller_lets_calls_finish() -> None:
    async with stage("b1") as s, s.channel() as channel:
        both = channel.stream_stream(BOTH)()
        await both.write(b"one")
        assert await both.read() == b"b1one"
        draining = asyncio.create_task(s.client.sidecar.drain(20))
        await eventually(lambda: s.client.sidecar.upstreams.by_name["backend"]._http.draining)
        await both.write(b"two")
        assert await both.read() == b"b1two"
        await both.done_writing()
        assert await both.read() is grpc.aio.EOF
        await asyncio.wait_for(draining, 5)


async def test_an_upstream_without_instances_returns_unavailable() -> None:
    async with stage("b1") as s, s.channel() as channel:
        s.endpoints = []
        await s.follow()
        with pytest.raises(grpc.aio.AioRpcError) as failed:
            await channel.unary_unary(UNARY)(b"")
        assert failed.value.code() == grpc.StatusCode.UNAVAILABLE
        assert "no instance" in (failed.value.details() or "")


@contextlib.asynccontextmanager
async def nginx(directory: Path) -> AsyncIterator[int]:
    """An HTTP/2 server that ends its connections by a GOAWAY after a few requests, as real ones do."""
    need("nginx")
    port = a_free_port()
    (directory / "nginx.conf").write_text(
        f"""
        daemon off; master_process off; pid {directory}/pid; error_log {directory}/error.log;
        events {{ worker_connections 512; }}
        http {{
          access_log off; client_body_temp_path {directory}/body; proxy_temp_path {directory}/proxy;
          fastcgi_temp_path {directory}/fastcgi; uwsgi_temp_path {directory}/uwsgi; scgi_temp_path {directory}/scgi;
          keepalive_requests 50;
          server {{ listen 127.0.0.1:{port} http2; location / {{ return 200 "ok $uri\\n"; }} }}
        }}
        """
    )
    process = await asyncio.create_subprocess_exec("nginx", "-p", str(directory), "-c", str(directory / "nginx.conf"))
    try:
        await eventually(lambda: _listens(port))
        yield port
    finally:
        process.terminate()
        await process.wait()


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.external
@pytest.mark.parametrize("protocol", ["http2", "tcp"])
async def test_no_request_is_lost_when_an_app_periodically_closes_connections(tmp_path: Path, protocol: str) -> None:
    """``tcp``: the instance's sidecar only relays, so the app's GOAWAYs are the caller's to deal with."""
    async with Mesh() as mesh, asyncio.timeout(60), nginx(tmp_path) as port:
        server = await mesh.member("backend", "b1", port=port)
        me = server.sidecar.config.self
        assert me is not None
        await server.push(self=msgspec.structs.replace(me, protocol=protocol))
        await server.allow("web")
        client = await mesh.member("web", "web-1", upstreams=("backend",))
        await client.route("backend", server.endpoint, protocol="http2")
        reader, writer = await client.dial()
        raw = Raw(reader, writer)
        asked: dict[int, int] = {}
        answers: dict[int, bytes] = {}
        while len(answers) < 600:
            while len(asked) < 600 and len(asked) - len(answers) < 40:
                asked[raw.request(path=f"/{len(asked)}", method="GET")] = len(asked)
            ended = await raw.next(h2.events.StreamEnded)
            parts = [event for event in raw.events if getattr(event, "stream_id", 0) == ended.stream_id]
            raw.events = [event for event in raw.events if event not in parts]
            answers[asked[ended.stream_id]] = b"".join(
                one.data for one in parts if isinstance(one, h2.events.DataReceived)
            )
        assert answers == {number: b"ok /%d\n" % number for number in range(600)}
        await hang_up(writer)
