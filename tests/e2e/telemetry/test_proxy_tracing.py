"""Tracing through sidecars: each adds a span between the caller's and the app's, for every HTTP version."""

import asyncio
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from proxy.telemetry.tracing import read_traceparent
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.http.filter import App, Seen, simple
from tests.support.http.outbound import ask, get
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Member, Mesh, hang_up
from tests.support.sidecars.garbage import at_rest, nothing_left_to_the_collector
from tests.support.telemetry.tracing import CALLERS, PARENT, TRACE, check_chain, collecting, traced_by
from tests.support.timing.loops import with_mesh
from tests.support.traffic.instances import Stage
from tests.support.trust.tls_peers import context

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quick_export")]


def traced(*lines: str, path: str = "/a?token=5ecret", parent: str = CALLERS) -> bytes:
    head = (f"GET {path} HTTP/1.1", "Host: backend:8080", f"traceparent: {parent}", *lines)
    return "\r\n".join((*head, "", "")).encode()


async def speaking(member: Member, protocol: str) -> None:
    me = member.sidecar.config.self
    assert me is not None
    await member.push(self=msgspec.structs.replace(me, protocol=protocol))


async def pair(
    mesh: Mesh, app: App, caller: dict[str, Any], callee: dict[str, Any], *, workers: int = 0
) -> tuple[Member, Member]:
    """``web``, which calls ``backend`` by HTTP, with these options."""
    made = await mesh.app(app.handle)
    server = await mesh.member("backend", "backend-1", port=made.port, options=callee)
    client = await mesh.member("web", "web-1", upstreams=("backend",), options=caller, workers=workers)
    await server.allow("web")
    await speaking(server, "http")
    await client.route("backend", server.endpoint, protocol="http")
    return client, server


def parent_of(seen: Seen) -> str:
    """The span that the app was given as its parent."""
    (value,) = seen.header("traceparent")
    found = read_traceparent(value.encode())
    assert found is not None
    assert found.trace_id == TRACE
    return found.parent_id


@with_mesh
async def test_request_spans_form_a_chain_from_app_to_app(mesh: Mesh) -> None:
    async with collecting() as collector:
        app, options = App(answer=simple(b"hello")), {"otlp_endpoint": collector.endpoint}
        client, server = await pair(mesh, app, options, options)
        (status, _), = await ask(client, traced("tracestate: a=1,b=2", "TraceState: c=3"))  # fmt: skip
        assert status == 200
        await eventually(lambda: len(collector.spans) == 2)
        (ours,), (theirs,) = collector.of("web"), collector.of("backend")
        check_chain(ours, theirs)
        assert parent_of(app.seen[0]) == theirs.span_id
        assert app.seen[0].header("tracestate") == ["a=1,b=2", "c=3"], "passed on untouched"
        assert ours.trace_state == theirs.trace_state == "a=1,b=2,c=3"
        public = server.ports.public_port
        assert ours.values == {
            "http.request.method": "GET", "url.path": "/a", "url.scheme": "http", "url.full": "http://backend:8080/a",
            "http.response.status_code": 200, "server.address": "backend", "server.port": 8080,
            "network.peer.address": "127.0.0.1", "network.peer.port": public,
            "network.protocol.name": "http", "network.protocol.version": "1.1", "lictor.source": "web",
            "lictor.destination": "backend", "lictor.instance": "backend-1", "lictor.origin": "app",
        }  # fmt: skip
        assert theirs.values["network.peer.address"] == theirs.values["client.address"] == "127.0.0.1"
        assert int(theirs.values["network.peer.port"]) not in (0, public)
        assert (ours.status.code, theirs.status.code) == (0, 0)
        expected = {"service.instance.id": "backend-1", "lictor.node": "node", "lictor.datacenter": "dc1"}
        assert expected.items() <= collector.resource("backend").items()
        # The collector has them before the sidecar has its answer.
        await eventually(lambda: "lictor_spans_exported_total 1" in server.sidecar.metrics.render())
        rendered = server.sidecar.metrics.render()
        assert 'lictor_spans_dropped_total{reason="full"} 0' in rendered


@with_mesh
async def test_identical_requests_get_separate_spans(mesh: Mesh) -> None:
    """Heads that were seen before are not parsed again: nothing of one request's span may stay with them."""
    async with collecting() as collector:
        app, options = App(answer=simple(b"hello")), {"otlp_endpoint": collector.endpoint}
        client, _ = await pair(mesh, app, options, options)
        answers = await ask(client, *[traced("tracestate: a=1")] * 20)
        assert [status for status, _ in answers] == [200] * 20
        await eventually(lambda: len(collector.spans) == 40)
        ours, theirs = collector.of("web"), collector.of("backend")
        assert len({span.span_id for span in collector.spans}) == 40
        assert {span.parent_span_id for span in ours} == {PARENT}
        assert [span.parent_span_id for span in theirs] == [span.span_id for span in ours]
        assert [parent_of(seen) for seen in app.seen] == [span.span_id for span in theirs]
        assert {tuple(seen.header("tracestate")) for seen in app.seen} == {("a=1",)}


@with_mesh
async def test_a_sidecar_without_an_exporter_forwards_trace_context_unchanged(mesh: Mesh) -> None:
    app = App(answer=simple(b"hello"))
    client, _ = await pair(mesh, app, {}, {})
    sent = [
        ("traceparent: junk", "tracestate: a=1"), ("TraceParent: " + CALLERS, "traceparent: " + CALLERS),
        ("tracestate: a=1",), ("traceparent: cc-later-version",),
    ]  # fmt: skip
    heads = ["\r\n".join(("GET / HTTP/1.1", "Host: b", *lines, "", "")).encode() for lines in sent]
    await ask(client, *heads)
    for seen, lines in zip(app.seen, sent, strict=True):
        got = [f"{name}: {value}" for name, value in seen.headers if name.lower().startswith("trace")]
        assert got == list(lines)


@with_mesh
async def test_tracing_works_with_only_one_sidecar_enabled(mesh: Mesh) -> None:
    async with collecting() as collector:
        app = App(answer=simple(b"hello"))
        client, _ = await pair(mesh, app, {}, {"otlp_endpoint": collector.endpoint})
        await ask(client, traced())
        await eventually(lambda: len(collector.spans) == 1)
        (theirs,) = collector.spans
        assert (theirs.kind, theirs.parent_span_id, theirs.span_id) == (2, PARENT, parent_of(app.seen[0]))


@with_mesh
async def test_a_tracing_sidecar_drops_invalid_context(mesh: Mesh) -> None:
    async with collecting() as collector:
        app = App(answer=simple(b"hello"))
        client, _ = await pair(mesh, app, {"otlp_endpoint": collector.endpoint}, {})
        await ask(
            client, traced("tracestate: a=1", parent="junk"), traced("tracestate: a=1", "traceparent: " + CALLERS),
            b"GET / HTTP/1.1\r\nHost: b\r\ntracestate: a=1\r\n\r\n",
            traced("tracestate: a=1", parent=f"00-{TRACE}-{PARENT}-00"),
        )  # fmt: skip
        *invalid, unsampled = app.seen
        for seen in invalid:
            assert (seen.header("traceparent"), seen.header("tracestate")) == ([], [])
        assert unsampled.header("traceparent") == [f"00-{TRACE}-{PARENT}-00"]
        assert unsampled.header("tracestate") == ["a=1"]
        await ask(client, traced())
        await eventually(lambda: bool(collector.spans))
        assert len(collector.spans) == 1


@with_mesh
async def test_the_access_log_names_the_spans(mesh: Mesh, tmp_path: Path) -> None:
    async with collecting() as collector:
        app = App(answer=simple(b"hello"))
        logs = tmp_path / "web.log", tmp_path / "backend.log"
        options = [{"otlp_endpoint": collector.endpoint, "access_log": str(path)} for path in logs]
        client, _ = await pair(mesh, app, *options)
        await ask(client, traced(), get())
        await eventually(lambda: len(collector.spans) == 2)
        await eventually(lambda: all(path.exists() and len(path.read_bytes().splitlines()) == 2 for path in logs))
        for path, service in zip(logs, ("web", "backend"), strict=True):
            first, second = (json.loads(line) for line in path.read_bytes().splitlines())
            assert (first["trace_id"], first["span_id"]) == (TRACE, collector.of(service)[0].span_id)
            assert (second["trace_id"], second["span_id"]) == ("", "")


@with_mesh
async def test_a_retried_request_is_one_client_span(mesh: Mesh) -> None:
    async with collecting() as collector:
        stage = Stage(traced_by(mesh, collector))
        for instance, answer in (("b1", simple(b"no", status="503 Busy")), ("b2", simple(b"yes"))):
            await speaking(await stage.server("backend", instance, answer=answer), "http")
        await stage.caller()
        await stage.follow(router_backend={"Routes": [
            {"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": {"NumRetries": 3, "RetryOnStatusCodes": [503]}},
        ]})  # fmt: skip
        busy, serving = stage.apps["b1"], stage.apps["b2"]
        for _ in range(40):
            assert await ask(stage.client, traced()) == [(200, b"yes")]
            if busy.seen:
                break
        await eventually(lambda: len(collector.of("backend")) == len(busy.seen) + len(serving.seen))
        await eventually(lambda: len(collector.of("web")) == len(serving.seen))
        (again,) = [span for span in collector.of("web") if "http.request.resend_count" in span.values]
        assert again.values["http.request.resend_count"] == 1
        assert again.values["lictor.instance"] == "b2", "the last attempt's"
        assert again.values["network.peer.port"] == stage.servers["b2"].ports.public_port
        assert again.status.code == 0
        tries = [span for span in collector.of("backend") if span.parent_span_id == again.span_id]
        tries.sort(key=lambda span: str(span.values["lictor.instance"]))
        assert [(span.values["lictor.instance"], span.status.code) for span in tries] == [("b1", 2), ("b2", 0)]
        assert [parent_of(seen) for seen in busy.seen] == [tries[0].span_id]


@with_mesh
async def test_a_local_reply_has_a_span_too(mesh: Mesh) -> None:
    async with collecting() as collector:
        app, options = App(answer=simple(b"hello")), {"otlp_endpoint": collector.endpoint}
        client, server = await pair(mesh, app, options, options)
        only_b = Permission("allow", HTTPMatch(path_exact="/b"))
        intention = Intention(source_name="web", destination_name="backend", action="", permissions=(only_b,))
        await server.push(intentions=(intention,))
        assert (await ask(client, traced()))[0][0] == 403
        await eventually(lambda: len(collector.spans) == 2)
        (ours,), (theirs,) = collector.of("web"), collector.of("backend")
        check_chain(ours, theirs)
        assert (theirs.status.code, theirs.values["lictor.origin"]) == (0, "denied")
        assert (ours.status.code, ours.values["error.type"]) == (2, "403")
        assert app.seen == []

        await client.route("backend", protocol="http")
        assert (await ask(client, traced()))[0][0] == 503
        await eventually(lambda: len(collector.of("web")) == 2)
        unsent = collector.of("web")[1]
        assert (unsent.status.code, unsent.values["error.type"]) == (2, "app-down")
        assert "network.peer.address" not in unsent.values


@with_mesh
async def test_a_websocket_span_ends_at_the_upgrade(mesh: Mesh) -> None:
    async def upgrade(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
        writer.write(await reader.readexactly(4))

    async with collecting() as collector:
        app, options = App(answer=upgrade), {"otlp_endpoint": collector.endpoint}
        client, _ = await pair(mesh, app, options, options)
        reader, writer = await client.dial()
        writer.write(traced("Connection: Upgrade", "Upgrade: websocket") + b"ping")
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 101")
        assert await reader.readexactly(4) == b"ping"
        await eventually(lambda: len(collector.spans) == 2)
        (ours,), (theirs,) = collector.of("web"), collector.of("backend")
        check_chain(ours, theirs)
        assert parent_of(app.seen[0]) == theirs.span_id
        assert ours.values["http.response.status_code"] == 101
        await hang_up(writer)


@with_mesh
async def test_a_third_party_peers_request_has_a_span_with_its_address(mesh: Mesh) -> None:
    async with collecting() as collector:
        app = App(answer=simple(b"hello"))
        _, server = await pair(mesh, app, {}, {"otlp_endpoint": collector.endpoint})
        tls = context(mesh.ca.leaf("web", "web-9"), mesh.ca.root_pem)
        reader, writer = await asyncio.open_connection("127.0.0.1", server.ports.public_port, ssl=tls)
        writer.write(traced())
        assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200")
        await eventually(lambda: len(collector.spans) == 1)
        (theirs,) = collector.spans
        assert theirs.values["network.peer.port"] == writer.get_extra_info("sockname")[1]
        assert (theirs.parent_span_id, parent_of(app.seen[0])) == (PARENT, theirs.span_id)
        await hang_up(writer)


@with_mesh
async def test_traces_start_according_to_the_sampling_ratio(mesh: Mesh) -> None:
    async with collecting() as collector:
        app, options = App(answer=simple(b"hello")), {"otlp_endpoint": collector.endpoint}
        client, _ = await pair(mesh, app, {**options, "otlp_sample": 1.0}, options)
        await ask(client, get("/one"), b"GET /two HTTP/1.1\r\nHost: b\r\ntracestate: a=1\r\ntraceparent: x\r\n\r\n")
        await ask(client, traced(parent=f"00-{TRACE}-{PARENT}-00"))
        assert app.seen[2].header("traceparent") == [f"00-{TRACE}-{PARENT}-00"], "another's decision stands"
        await eventually(lambda: len(collector.spans) == 4)
        for number, (ours, theirs) in enumerate(zip(collector.of("web"), collector.of("backend"), strict=True)):
            check_chain(ours, theirs, parent="")
            assert app.seen[number].header("traceparent") == [f"00-{ours.trace_id}-{theirs.span_id}-03"]
            assert app.seen[number].header("tracestate") == []
        assert len({span.trace_id for span in collector.spans}) == 2


@with_mesh
async def test_the_unsampled_flag_is_propagated(mesh: Mesh) -> None:
    async with collecting() as collector:
        app, options = App(answer=simple(b"hello")), {"otlp_endpoint": collector.endpoint}
        client, _ = await pair(mesh, app, {**options, "otlp_sample": 1e-15}, {**options, "otlp_sample": 1.0})
        await ask(client, get(), get())
        for seen in app.seen:
            (value,) = seen.header("traceparent")
            assert value.endswith("-02")
        await ask(client, traced())
        await eventually(lambda: len(collector.spans) == 2)
        assert {span.trace_id for span in collector.spans} == {TRACE}


async def test_tracing_works_with_several_workers(monkeypatch: pytest.MonkeyPatch) -> None:
    async with collecting() as collector, Mesh() as mesh:
        app = App(answer=simple(b"hello"))
        shown = (("X-Scope-OrgID", "team"),)
        options = {"otlp_endpoint": collector.endpoint, "otlp_sample": 1.0, "otlp_headers": shown}
        client, _ = await pair(mesh, app, options, {}, workers=2)
        assert [status for status, _ in await ask(client, traced(), get())] == [200, 200]
        await eventually(lambda: len(collector.spans) == 2)
        first, second = collector.spans
        assert (first.parent_span_id, first.span_id) == (PARENT, parent_of(app.seen[0]))
        assert second.parent_span_id == ""
        assert {headers["X-Scope-OrgID"] for headers in collector.headers} == {"team"}


@with_mesh
async def test_a_route_can_override_the_trace_headers(mesh: Mesh) -> None:
    async with collecting() as collector:
        stage = Stage(traced_by(mesh, collector))
        await stage.server("backend", "b1")
        await stage.caller()
        await stage.follow(router_backend={"Routes": [
            {"Match": {"HTTP": {"PathPrefix": "/out"}},
             "Destination": {"RequestHeaders": {"Remove": ["traceparent", "tracestate"]}}},
        ]})  # fmt: skip
        await ask(stage.client, traced("tracestate: a=1", path="/out"), traced("tracestate: a=1", path="/in"))
        out, within = stage.apps["b1"].seen
        assert (out.header("traceparent"), out.header("tracestate")) == ([], [])
        assert (len(within.header("traceparent")), within.header("tracestate")) == (1, ["a=1"])
        await eventually(lambda: len(collector.of("web")) == 2)


@pytest.mark.usefixtures("only_own_garbage")
@with_mesh
async def test_traced_requests_are_freed_immediately(mesh: Mesh) -> None:
    async with collecting() as collector:
        app, options = App(answer=simple(b"hello")), {"otlp_endpoint": collector.endpoint}
        client, _ = await pair(mesh, app, options, options)
        await ask(client, traced())
        await eventually(lambda: len(collector.spans) == 2)
        with nothing_left_to_the_collector():
            for _ in range(3):
                assert [status for status, _ in await ask(client, traced(), traced())] == [200, 200]
            await eventually(lambda: len(collector.spans) == 14 and at_rest(client))
