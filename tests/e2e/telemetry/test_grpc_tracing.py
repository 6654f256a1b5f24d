"""Traces through sidecars for gRPC and plain HTTP/2."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import grpc
import grpc.aio
import h2.events
import pytest

from tests.support.apps.grpc_echo import UNARY
from tests.support.http.grpc_calls import GrpcStage
from tests.support.http.raw_grpc import Raw
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh, hang_up
from tests.support.telemetry.otlp import Collector
from tests.support.telemetry.tracing import CALLERS, TRACE, check_chain, collecting, traced_by

pytestmark = pytest.mark.usefixtures("quick_export")


@contextlib.asynccontextmanager
async def grpc_stage(*instances: str) -> AsyncIterator[tuple[GrpcStage, Collector]]:
    async with collecting() as collector, Mesh() as mesh, asyncio.timeout(60):
        made = GrpcStage(traced_by(mesh, collector))
        for instance in instances:
            await made.echo(instance)
        await made.caller()
        try:
            yield made, collector
        finally:
            for echo in made.echoes.values():
                await echo.server.stop(0)


METADATA = (("traceparent", CALLERS), ("tracestate", "a=1"))


async def test_grpc_spans_form_a_chain_from_app_to_app() -> None:
    async with grpc_stage("b1") as (stage, collector), stage.channel() as channel:
        assert await channel.unary_unary(UNARY)(b"hello", metadata=METADATA) == b"b1hello"
        await eventually(lambda: len(collector.spans) == 2)
        (ours,), (theirs,) = collector.of("web"), collector.of("backend")
        check_chain(ours, theirs)
        seen = stage.echoes["b1"].metadata
        assert (seen["traceparent"], seen["tracestate"]) == (f"00-{TRACE}-{theirs.span_id}-01", "a=1")
        for span in (ours, theirs):
            assert span.name == "test.Echo/Unary"
            expected = {
                "rpc.system.name": "grpc", "rpc.method": "test.Echo/Unary", "rpc.response.status_code": "OK",
                "network.protocol.version": "2", "network.peer.address": "127.0.0.1", "server.address": "127.0.0.1",
            }  # fmt: skip
            assert expected.items() <= span.values.items()
            assert span.status.code == 0
        assert ours.values["network.peer.port"] == stage.servers["b1"].ports.public_port


@pytest.mark.parametrize("late", [False, True])
async def test_the_grpc_status_becomes_the_span_status(late: bool) -> None:
    async with grpc_stage("b1") as (stage, collector), stage.channel() as channel:
        echo = stage.echoes["b1"]
        echo.fail, echo.fail_late = grpc.StatusCode.NOT_FOUND, late
        with pytest.raises(grpc.aio.AioRpcError):
            await channel.unary_unary(UNARY)(b"", metadata=METADATA)
        await eventually(lambda: len(collector.spans) == 2)
        (ours,), (theirs,) = collector.of("web"), collector.of("backend")
        check_chain(ours, theirs)
        assert ours.values["rpc.response.status_code"] == theirs.values["rpc.response.status_code"] == "NOT_FOUND"
        assert (ours.status.code, theirs.status.code) == (2, 0), "the caller's error, not the server's"
        assert ours.values["error.type"] == "NOT_FOUND"


async def test_spans_of_grpc_calls_that_are_denied_or_have_no_instance() -> None:
    async with grpc_stage("b1") as (stage, collector), stage.channel() as channel:
        await stage.servers["b1"].push(intentions=())
        with pytest.raises(grpc.aio.AioRpcError):
            await channel.unary_unary(UNARY)(b"", metadata=METADATA)
        await eventually(lambda: len(collector.of("web")) == 1)
        (ours,) = collector.of("web")
        assert (ours.values["error.type"], ours.values["lictor.origin"]) == ("PERMISSION_DENIED", "denied")


async def test_a_retried_grpc_call_is_one_client_span() -> None:
    async with grpc_stage("b1", "b2") as (stage, collector), stage.channel() as channel:
        failing, serving = stage.echoes["b1"], stage.echoes["b2"]
        failing.fail = grpc.StatusCode.UNAVAILABLE
        await stage.follow(router_backend={"Routes": [
            {"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": {"NumRetries": 3, "RetryOn": ["unavailable"]}},
        ]})  # fmt: skip
        for _ in range(40):
            assert await channel.unary_unary(UNARY)(b"", metadata=METADATA) == b"b2"
            if failing.calls[UNARY]:
                break
        await eventually(lambda: len(collector.of("backend")) == failing.calls[UNARY] + serving.calls[UNARY])
        failed = next(span for span in collector.of("backend") if span.values["lictor.instance"] == "b1")
        tries = [span for span in collector.of("backend") if span.parent_span_id == failed.parent_span_id]
        assert sorted(span.values["lictor.instance"] for span in tries) == ["b1", "b2"]
        await eventually(lambda: any(span.span_id == failed.parent_span_id for span in collector.of("web")))
        assert len(collector.of("web")) == serving.calls[UNARY], "one for each call of the app"


async def test_plain_http2_is_traced_too() -> None:
    async with grpc_stage("b1") as (stage, collector):
        reader, writer = await stage.client.dial()
        raw = Raw(reader, writer)
        for extra in ((METADATA[0],), (("traceparent", "junk"), METADATA[1])):
            stream_id = raw.request(*extra, ("content-type", "application/grpc"), ("te", "trailers"), end=False)
            raw.conn.send_data(stream_id, b"\0\0\0\0\0", end_stream=True)
            writer.write(raw.conn.data_to_send())
            await raw.next(h2.events.StreamEnded, stream_id)
        await eventually(lambda: len(collector.spans) == 2)
        check_chain(*collector.of("web"), *collector.of("backend"))
        assert not {"traceparent", "tracestate"} & set(stage.echoes["b1"].metadata), "invalid context ends here"
        await hang_up(writer)
