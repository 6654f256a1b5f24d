"""A sidecar's metrics for calls between two services, and the sessions that it opens in advance."""

import asyncio
import time
from unittest import mock

import msgspec
import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection

from proxy.admission.traffic import HTTP_SILENCE_S
from proxy.clusters import session_pool as pool
from proxy.http.h2.frames import PREFACE
from proxy.telemetry.metrics import Snapshot, merged
from tests.support.http.filter import App
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh, hang_up, naming
from tests.support.telemetry.metrics import value
from tests.support.timing.loops import with_mesh


@with_mesh
async def test_connections_and_bytes_are_counted_for_each_pair_of_services(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair(naming("b1"))
    assert await client.ask(b"hello\n") == b"b1\n"
    await eventually(lambda: server.sidecar.live_calls() == 0)
    pair = {"source": "web", "destination": "backend"}
    for member, direction, sent, received in ((client, "outbound", 3, 6), (server, "inbound", 6, 3)):
        about = {"direction": direction, **pair}
        assert value(member, "lictor_connections_total", **about) == 1
        await eventually(lambda: value(member, "lictor_connections_active", **about) == 0)  # noqa: B023
        await eventually(lambda: value(member, "lictor_app_sent_bytes_total", **about) == sent)  # noqa: B023
        assert value(member, "lictor_app_received_bytes_total", **about) == received


@with_mesh
async def test_a_retry_an_ejection_and_a_refusal_are_counted_for_the_pair(mesh: Mesh) -> None:
    client, server, app = await mesh.pair(naming("b1"))
    dead = msgspec.structs.replace(server.endpoint, port=1, service_id="backend-0")
    await client.route("backend", server.endpoint, dead)
    for _ in range(40):
        assert await client.ask() == b"b1\n"
    pair = {"source": "web", "destination": "backend", "upstream": "backend"}
    assert value(client, "lictor_retries_total", **pair) >= 1
    assert value(client, "lictor_ejections_total", **pair) >= 1
    await server.push(intentions=())
    assert await client.ask() == b""
    assert value(client, "lictor_refusals_received_total", reason="denied", **pair) >= 1
    assert value(server, "lictor_refused_total", direction="inbound", reason="denied") >= 1
    assert app.connections == 40


@with_mesh
async def test_a_request_with_no_other_instance_to_try_is_not_counted_as_a_retry(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair(App().handle)
    dead = msgspec.structs.replace(server.endpoint, port=1)
    await client.route("backend", dead, protocol="http")
    reader, writer = await client.dial()
    writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    async with asyncio.timeout(10):
        assert b" 503 " in await reader.readline()
    await hang_up(writer)
    assert value(client, "lictor_retries_total") == -1


@with_mesh
async def test_latencies_are_exported_as_a_prometheus_histogram(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair(App().handle)
    me = server.sidecar.config.self
    assert me is not None
    await server.push(self=msgspec.structs.replace(me, protocol="http"))
    reader, writer = await client.dial()
    writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    async with asyncio.timeout(10):
        await reader.readuntil(b"ok")
    await hang_up(writer)
    text = server.sidecar.metrics.render()
    types = dict(line.split()[2:] for line in text.splitlines() if line.startswith("# TYPE "))
    assert types["lictor_http_request_seconds"] == "histogram"
    assert types["lictor_http_requests_total"] == "counter"
    assert types["lictor_ready"] == "gauge"
    # What belongs to one metric stands together, behind its type.
    (latency,) = [part for part in text.split("# HELP ") if part.startswith("lictor_http_request_seconds ")]
    names = [line.partition("{")[0].removeprefix("lictor_http_request_seconds_") for line in latency.splitlines()[2:]]
    assert names == ["bucket"] * 15 + ["count", "sum"]
    assert text.count("lictor_http_request_seconds_") == 17


@with_mesh
async def test_certificate_age_and_remaining_lifetime_are_exported(mesh: Mesh) -> None:
    client, server, _ = await mesh.pair()
    assert value(client, "lictor_certificate_issued_seconds") <= time.time()
    assert value(client, "lictor_certificate_expiry_seconds") > time.time()
    await client.push(leaf=mesh.ca.leaf("web", "web-1"))
    assert value(client, "lictor_certificate_issued_seconds") > 0
    assert value(server, "lictor_handshake_failures_total") == -1


def test_the_oldest_certificate_among_workers_is_reported() -> None:
    one, two = (Snapshot(gauges=[("lictor_certificate_issued_seconds", (), at)]) for at in (200.0, 100.0))
    assert merged([one, two]).gauges == [("lictor_certificate_issued_seconds", (), 100.0)]


@with_mesh
async def test_sessions_are_opened_in_advance_after_a_certificate_renewal(mesh: Mesh) -> None:
    client, _, _ = await mesh.pair()
    assert await client.ask() == b"hi\n"
    opened = value(client, "lictor_sessions_opened_total", direction="outbound")
    await client.push(leaf=mesh.ca.leaf("web", "web-1"))
    await eventually(lambda: value(client, "lictor_sessions_opened_total", direction="outbound") == opened + 1)
    assert await client.ask() == b"hi\n"
    assert value(client, "lictor_sessions_opened_total", direction="outbound") == opened + 1
    await eventually(lambda: len(client.sidecar.context.pool.describe()) == 1)


@with_mesh
async def test_sessions_are_opened_in_advance_only_to_recently_called_instances(
    mesh: Mesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, _, _ = await mesh.pair()
    assert await client.ask() == b"hi\n"
    monkeypatch.setattr(pool, "RECENTLY_USED_S", -1.0)
    await client.push(leaf=mesh.ca.leaf("web", "web-1"))
    await eventually(lambda: not client.sidecar.context.pool.describe())
    assert value(client, "lictor_sessions_opened_total", direction="outbound") == 1


@with_mesh
async def test_a_call_that_an_app_never_answers_fails_when_its_caller_gives_up(mesh: Mesh) -> None:
    ends = asyncio.Event()

    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        await ends.wait()

    for protocol in ("tcp", "http"):
        client, server, _ = await mesh.pair(hang)
        me = server.sidecar.config.self
        assert me is not None
        await server.push(self=msgspec.structs.replace(me, protocol=protocol))
        await client.route("backend", server.endpoint, protocol=protocol)
        _, writer = await client.dial()
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        await eventually(lambda: server.sidecar.live_calls() == 1)  # noqa: B023
        assert not any(one.errors for one in server.sidecar.report().traffic), "somebody waits for the answer"
        await hang_up(writer)
        await eventually(lambda: [one.errors for one in server.sidecar.report().traffic] == [1])  # noqa: B023
        (seen,) = server.sidecar.report().traffic
        assert (seen.calls, seen.failed_by) == (1, "backend-1 did not complete its response")
        assert seen.failure_reason == "abandoned"
        ends.set()
        await eventually(lambda: not server.sidecar.live_calls())  # noqa: B023
        (seen,) = server.sidecar.report().traffic
        assert (seen.calls, seen.errors) == (1, 1), "it is the same call"
        ends.clear()


@pytest.mark.parametrize("first_bytes", [b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", PREFACE])
@with_mesh
async def test_stray_http_requests_are_not_failures_of_an_app_that_serves_another_protocol(
    mesh: Mesh, first_bytes: bytes
) -> None:
    async def redis(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.readline() == b"PING\n":
            writer.write(b"+PONG\n")
        writer.close()

    client, server, _ = await mesh.pair(redis)

    async def call(data: bytes) -> tuple[str, int, int]:
        await client.ask(data)
        await eventually(lambda: not server.sidecar.live_calls())
        return next(((one.protocol, one.calls, one.errors) for one in server.sidecar.report().traffic), ("", 0, 0))

    assert await call(b"GET / HTTP/1.1\r\n\r\n") == ("http", 1, 1), "so far, it may be the wrong application"
    assert await call(b"PING\n") == ("tcp", 2, 0)
    assert await call(first_bytes) == ("tcp", 3, 0)


@with_mesh
async def test_an_http_app_that_also_serves_another_protocol_still_fails_without_a_response(mesh: Mesh) -> None:
    async def both(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        responses = {b"PING\n": b"+PONG\n", b"GET /ok HTTP/1.1\r\n": b"HTTP/1.1 200 OK\r\n\r\n"}
        writer.write(responses.get(await reader.readline(), b""))
        writer.close()

    client, server, _ = await mesh.pair(both)
    for data in (b"PING\n", b"GET /ok HTTP/1.1\r\n\r\n", b"GET /crash HTTP/1.1\r\n\r\n"):
        await client.ask(data)
    await eventually(lambda: [(one.calls, one.errors) for one in server.sidecar.report().traffic] == [(2, 1)])


@with_mesh
async def test_an_http_app_that_was_on_the_port_earlier_does_not_make_stray_requests_failures(mesh: Mesh) -> None:
    async def app(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        responses = {b"PING\n": b"+PONG\n", b"GET /ok HTTP/1.1\r\n": b"HTTP/1.1 200 OK\r\n\r\n"}
        writer.write(responses.get(await reader.readline(), b""))
        writer.close()

    client, server, _ = await mesh.pair(app)
    for data in (b"GET /ok HTTP/1.1\r\n\r\n", b"PING\n", b"GET /scan HTTP/1.1\r\n\r\n"):
        await client.ask(data)
        await eventually(lambda: not server.sidecar.live_calls())
    assert [(one.protocol, one.errors) for one in server.sidecar.report().traffic] == [("http", 1)]
    later = time.time() + HTTP_SILENCE_S
    with mock.patch("time.time", return_value=later):
        assert [(one.protocol, one.errors) for one in server.sidecar.report().traffic] == [("tcp", 0)]


@with_mesh
async def test_the_status_of_a_grpc_stream_whose_caller_has_left_is_not_a_failure(mesh: Mesh) -> None:
    async def stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        app = H2Connection(H2Configuration(client_side=False))
        app.initiate_connection()
        app.receive_data(await reader.read(4096))
        app.send_headers(1, [(":status", "200"), ("content-type", "application/grpc")])
        writer.write(app.data_to_send())
        await reader.read()
        app.send_headers(1, [("grpc-status", "14")], end_stream=True)  # as grpcio does when its client is gone
        writer.write(app.data_to_send())
        writer.close()

    client, server, _ = await mesh.pair(stream)
    caller = H2Connection()
    caller.initiate_connection()
    caller.send_headers(1, [(":method", "POST"), (":scheme", "http"), (":authority", "a"), (":path", "/t/S")], True)
    reader, writer = await client.dial()
    writer.write(caller.data_to_send())
    assert await reader.read(4096)
    await hang_up(writer)
    await eventually(lambda: not server.sidecar.live_calls())
    assert not any(one.errors for one in server.sidecar.report().traffic)
