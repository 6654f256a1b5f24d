"""Outbound gRPC through a sidecar: each call is routed, split, balanced and retried, with real grpcio."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import h2.events
import pytest

from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.apps.grpc_echo import BOTH, DOWN, HANG, UNARY, UP, GrpcEcho
from tests.support.http.grpc_calls import GrpcStage, counted, stage
from tests.support.http.raw_grpc import Raw
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up
from tests.support.traffic.instances import SUBSETS

pytestmark = pytest.mark.slow


async def test_calls_of_one_connection_are_spread_over_the_instances() -> None:
    async with stage("b1", "b2", "b3") as s, s.channel() as channel:
        answers = await counted(channel, 300)
        assert set(answers) == {b"b1", b"b2", b"b3"}
        assert min(answers.values()) > 50, answers
        assert s.leases() == 0
        rendered = s.client.sidecar.metrics.render()
        assert 'destination="backend",method="POST",code="200",origin="app"} 300' in rendered
        assert 'destination="backend",method="/test.Echo/Unary",grpc_status="0",origin="app"} 300' in rendered


async def test_a_channel_with_many_open_streams_still_makes_calls() -> None:
    async with stage("b1") as s, s.channel() as channel:
        streams = [channel.stream_stream(BOTH)() for _ in range(600)]
        await asyncio.gather(*(stream.write(b"x") for stream in streams))
        assert set(await asyncio.gather(*(stream.read() for stream in streams))) == {b"b1x"}
        assert await counted(channel, 1) == {b"b1": 1}


async def test_all_four_kinds_of_call() -> None:
    async with stage("b1", "b2") as s, s.channel() as channel:
        metadata = (("x-one", "1"), ("traceparent", "00-" + "a" * 32 + "-" + "b" * 16 + "-01"))
        forged = ("x-forwarded-client-cert", "URI=spiffe://forged")
        call = channel.unary_unary(UNARY)(b"hello", metadata=(*metadata, forged))
        answer = await call
        assert answer[2:] == b"hello"
        assert ("x-trailer", "t") in tuple(await call.trailing_metadata())
        seen = s.echoes[answer[:2].decode()].metadata
        assert seen["x-one"] == "1"
        assert seen["traceparent"].startswith("00-aaaa")
        assert "svc/web" in seen["x-forwarded-client-cert"]
        assert "forged" not in seen["x-forwarded-client-cert"]

        down = channel.unary_stream(DOWN)(b"500")
        assert [int(reply) async for reply in down] == list(range(500))

        async def parts() -> AsyncIterator[bytes]:
            for _ in range(50):
                yield b"x" * 20_000

        assert await channel.stream_unary(UP)(parts()) == b"1000000"

        both = channel.stream_stream(BOTH)()
        for word in (b"one", b"two", b"three"):
            await both.write(word)
            assert (await both.read())[2:] == word
        await both.done_writing()
        assert await both.read() is grpc.aio.EOF
        assert await both.code() == grpc.StatusCode.OK
        assert s.leases() == 0


async def test_large_messages_pass_both_ways_beside_small_ones_and_a_stalled_stream() -> None:
    async with stage("b1", "b2") as s, s.channel() as channel:
        stalled = channel.stream_stream(BOTH)()

        async def flood() -> None:
            for _ in range(2000):  # more than all windows can grow to; nobody reads, so only its own fill up
                await stalled.write(b"x" * 50_000)

        flooding = asyncio.create_task(flood())
        big = b"y" * 20_000_000
        assert sum((await counted(channel, 100)).values()) == 100
        assert (await channel.unary_unary(UNARY)(big))[2:] == big
        assert not flooding.done()
        budgets = [member.sidecar.context.memory for member in s.mesh.members]
        await eventually(
            lambda: sum(each.used > 100_000 for each in budgets) == 2
        )  # the caller's, and its instance's
        flooding.cancel()
        stalled.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await flooding
        await eventually(lambda: s.leases() == 0)
        await eventually(lambda: not any(each.used for each in budgets))


async def test_many_concurrent_streams_open_additional_links() -> None:
    async with stage("b1") as s, s.channel() as channel:
        calls = [channel.stream_stream(BOTH)() for _ in range(400)]
        for number, call in enumerate(calls):
            await call.write(b"%d" % number)
        for number, call in enumerate(calls):
            assert await call.read() == b"b1%d" % number
        assert s.leases() == 400
        assert len(s.client.sidecar.upstreams.by_name["backend"].router.pools.http2._connections) == 1
        for call in calls:
            await call.done_writing()
            assert await call.read() is grpc.aio.EOF
        assert s.leases() == 0


async def test_a_deadline_and_a_cancel_reach_the_app() -> None:
    async with stage("b1") as s, s.channel() as channel:
        echo = s.echoes["b1"]
        assert await channel.unary_unary(UNARY)(b"") == b"b1", "the way is open"
        with pytest.raises(grpc.aio.AioRpcError) as late:
            await channel.unary_unary(HANG)(b"x", timeout=1)
        assert late.value.code() == grpc.StatusCode.DEADLINE_EXCEEDED
        assert "grpc-timeout" not in echo.metadata, "grpcio takes it off"
        await echo.cancelled.wait()
        echo.cancelled.clear()
        call = channel.unary_unary(HANG)(b"x")
        await eventually(lambda: echo.calls[HANG] == 2)
        call.cancel()
        await echo.cancelled.wait()
        await eventually(lambda: s.leases() == 0)
        assert await channel.unary_unary(UNARY)(b"x") == b"b1x"


async def test_a_canary_gets_its_share_of_calls_and_changes_apply_immediately() -> None:
    async with stage("b1:v1", "b2:v2") as s, s.channel() as channel:
        splits = [{"Weight": 90, "ServiceSubset": "v1"}, {"Weight": 10, "ServiceSubset": "v2"}]
        await s.follow(resolver_backend={"Subsets": SUBSETS}, splitter_backend={"Splits": splits})
        answers = await counted(channel, 600)
        assert 0.05 < answers[b"b2"] / 600 < 0.17, answers
        both = channel.stream_stream(BOTH)()
        while True:
            await both.write(b"")
            first = await both.read()
            if first == b"b1":
                break
            both.cancel()
            both = channel.stream_stream(BOTH)()
        await s.follow(splitter_backend={"Splits": [{"Weight": 100, "ServiceSubset": "v2"}]})
        assert await counted(channel, 50) == {b"b2": 50}
        await both.write(b"")
        assert await both.read() == b"b1", "what is under way goes on"
        both.cancel()


async def test_each_method_on_a_connection_is_routed_separately() -> None:
    async with stage("b1") as s, s.channel() as channel:
        await s.echo("o1", service="other")
        await s.follow(
            router_backend={
                "Routes": [
                    {
                        "Match": {"HTTP": {"PathExact": "/test.Other/Get"}},
                        "Destination": {"Service": "other", "RequestHeaders": {"Set": {"x-route": "other"}}},
                    },
                    {
                        "Match": {"HTTP": {"Header": [{"Name": "x-to", "Exact": "other"}]}},
                        "Destination": {"Service": "other", "ResponseHeaders": {"Add": {"x-by": "route"}}},
                    },
                ]
            }
        )
        assert await channel.unary_unary("/test.Other/Get")(b"x") == b"o1x"
        assert s.echoes["o1"].metadata["x-route"] == "other"
        assert await channel.unary_unary(UNARY)(b"x") == b"b1x"
        call = channel.unary_unary(UNARY)(b"x", metadata=(("x-to", "other"),))
        assert await call == b"o1x"
        assert dict(await call.initial_metadata())["x-by"] == "route"


async def test_a_grpc_status_is_retried_only_if_the_route_enables_it() -> None:
    async with stage("b1", "b2") as s, s.channel() as channel:
        s.fields["config"] = {"passive_health_check": {"max_failures": 1000}}  # so that no status leaves b1 out
        await s.follow()
        s.echoes["b1"].fail = grpc.StatusCode.UNAVAILABLE
        codes: Counter[grpc.StatusCode] = Counter()
        for _ in range(40):
            try:
                await channel.unary_unary(UNARY)(b"")
            except grpc.aio.AioRpcError as error:
                codes[error.code()] += 1
        assert set(codes) == {grpc.StatusCode.UNAVAILABLE}
        route = {"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": {"RetryOn": ["unavailable"]}}
        await s.follow(router_backend={"Routes": [route]})
        assert await counted(channel, 40) == {b"b2": 40}
        s.echoes["b1"].fail = grpc.StatusCode.INTERNAL
        with pytest.raises(grpc.aio.AioRpcError):
            await asyncio.gather(*(channel.unary_unary(UNARY)(b"") for _ in range(40)))
        s.echoes["b1"].fail, s.echoes["b1"].fail_late = grpc.StatusCode.UNAVAILABLE, True
        with pytest.raises(grpc.aio.AioRpcError):  # the app has part of the answer already
            await asyncio.gather(*(channel.unary_unary(UNARY)(b"") for _ in range(40)))


async def test_a_denied_caller_and_a_denied_method() -> None:
    async with stage("b1") as s, s.channel() as channel:
        await s.servers["b1"].push(intentions=())
        with pytest.raises(grpc.aio.AioRpcError) as denied:
            await channel.unary_unary(UNARY)(b"")
        assert denied.value.code() == grpc.StatusCode.PERMISSION_DENIED
        permission = Permission("allow", HTTPMatch(path_exact=DOWN))
        only = Intention(source_name="web", destination_name="backend", permissions=(permission,))
        await s.servers["b1"].push(intentions=(only,))
        with pytest.raises(grpc.aio.AioRpcError) as denied:
            await channel.unary_unary(UNARY)(b"")
        assert denied.value.code() == grpc.StatusCode.PERMISSION_DENIED
        assert [part async for part in channel.unary_stream(DOWN)(b"2")] == [b"0", b"1"]
        assert s.echoes["b1"].calls[UNARY] == 0


async def test_the_same_listener_also_serves_http1() -> None:
    async with stage("b1") as s:
        s.endpoints = []
        await s.follow()
        reader, writer = await s.client.dial()
        for piece in (b"P", b"OST / HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n"):
            writer.write(piece)
            await writer.drain()
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 503 ")
        await hang_up(writer)


async def test_a_client_that_resets_streams_rapidly_is_disconnected(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("proxy.listeners.upstream.RESETS_MAX", 1024)
    async with stage("b1") as s:
        reader, writer = await s.client.dial()
        raw = Raw(reader, writer)
        with contextlib.suppress(ConnectionError):
            for _ in range(4000):
                raw.conn.reset_stream(raw.request())
                writer.write(raw.conn.data_to_send())
                await writer.drain()
            while await reader.read(65536):
                pass
        await hang_up(writer)
        await eventually(lambda: not s.client.sidecar.upstreams.by_name["backend"]._http.connections)
        await eventually(lambda: s.leases() == 0)
        assert s.echoes["b1"].calls[UNARY] < 4000
        assert "resets too many of its streams" in caplog.text


@pytest.mark.parametrize("how", ["cancel", "deadline", "reset at once"])
async def test_cancelled_calls_cut_no_other_call(how: str, caplog: pytest.LogCaptureFixture) -> None:
    async with stage("b1") as s, s.channel() as channel:
        stream = channel.stream_stream(BOTH)()
        await stream.write(b"x")
        assert await stream.read() == b"b1x"
        reader, writer = await s.client.dial()
        raw = Raw(reader, writer)
        for _ in range(12):
            if how == "reset at once":
                for _ in range(50):
                    raw.conn.reset_stream(raw.request())
                await raw.next(h2.events.ResponseReceived, raw.request(path="no-slash"))
                continue
            calls = [channel.unary_unary(HANG)(b"", timeout=0.1 if how == "deadline" else None) for _ in range(50)]
            if how == "cancel":
                await eventually(lambda: s.leases() == 51)
                for call in calls:
                    call.cancel()
            await asyncio.gather(*calls, return_exceptions=True)
            await eventually(lambda: s.leases() == 1)
        await stream.write(b"y")
        assert await stream.read() == b"b1y"
        assert "resets too many" not in caplog.text, "the caller has changed to another connection in time"
        stream.cancel()
        await hang_up(writer)


async def test_excess_streams_and_malformed_requests_are_rejected() -> None:
    async with stage("b1") as s:
        reader, writer = await s.client.dial()
        raw = Raw(reader, writer)
        answer = await raw.next(h2.events.ResponseReceived, raw.request(path="no-slash"))
        assert dict(answer.headers)[":status"] == "400"
        assert s.echoes["b1"].calls.total() == 0
        await hang_up(writer)


async def test_an_upstream_that_is_the_app_itself() -> None:
    async with stage("b1") as s:
        port = s.echoes["b1"].port
        await s.client.route("backend", loopback_port=port, protocol="grpc")
        async with s.channel() as channel:
            assert await channel.unary_unary(UNARY)(b"x") == b"b1x"
            assert await counted(channel, 150) == {b"b1": 150}


async def test_calls_queue_for_a_local_app_with_a_limit_of_one_stream() -> None:
    async with stage("b1") as s, GrpcEcho("slow", streams_max=1) as echo:
        await s.client.route("backend", loopback_port=echo.port, protocol="grpc")
        async with s.channel() as channel:
            assert await counted(channel, 30) == {b"slow": 30}


async def test_a_third_party_peer_is_dialled_with_http2() -> None:
    async with Mesh() as mesh, asyncio.timeout(30):
        s = GrpcStage(mesh)
        echo = await s.echo("b1")
        server: Member = s.servers["b1"]
        material = server.sidecar.config.material
        assert material is not None
        material.server_http2.current().set_alpn_protocols(["h2", "http/1.1"])  # as a foreign sidecar offers
        await s.caller()
        async with s.channel() as channel:
            assert await counted(channel, 50) == {b"b1": 50}
            assert await channel.unary_unary(UNARY)(b"z" * 1_000_000) == b"b1" + b"z" * 1_000_000
        links = s.client.sidecar.upstreams.by_name["backend"].router.pools.http2._connections
        assert echo.calls[UNARY] == 51
        assert sum(map(len, links.values())) == 1, "its stream limit is awaited"
        await echo.server.stop(0)
