"""Address lists, forward authentication, compression and gRPC-Web, for every pair of HTTP versions."""

import asyncio
import base64
import gzip
import json
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import msgspec
import pytest
from aiohttp import web

from proxy.filters.compression import accepts_gzip
from proxy.filters.grpc_web import TextResponse
from proxy.message.headers import headers_of
from proxy.net.address_lists import AddressLists
from proxy.telemetry.failures import FailureLog
from raftstate.model.proxy.gateway_filters import ClientAddresses
from raftstate.model.proxy.sidecar import GatewayListener
from tests.support.gateways.ingress import PARENTS, Gateway, gateway, listener_plan, listener_upstream
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import Member, Mesh

both_versions = pytest.mark.parametrize("version", ["--http1.1", "--http2-prior-knowledge"])
TEXT = random.Random(0).randbytes(1_500_000).hex().encode()


async def fetch(edge: Gateway, version: str, path: str, *options: str, body: bytes | None = None):
    """Return the status, the headers and the raw body."""
    upload = () if body is None else ("--data-binary", "@-", "-H", "Expect:")
    url = f"http://127.0.0.1:{edge.port}{path}"
    command = ("curl", "-si", "--path-as-is", "-m", "20", version, *upload, *options, url)
    process = await asyncio.create_subprocess_exec(*command, stdin=-1, stdout=-1)
    output, _ = await process.communicate(body or b"")
    assert process.returncode == 0
    head, _, content = output.partition(b"\r\n\r\n")
    status_line, *lines = head.decode().split("\r\n")
    headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
    return int(status_line.split()[1]), headers, content


async def respond(request: web.Request) -> web.StreamResponse:
    """Serve as the app and, at ``/check``, as the authentication service."""
    if request.path == "/check":
        session = request.cookies.get("session")
        if session == "slow":
            await asyncio.Event().wait()
        if session == "good":
            seen = " ".join(request.headers[f"x-forwarded-{name}"] for name in ("method", "uri", "for"))
            return web.Response(status=202, headers={"X-User": f"ann {seen}", "Set-Cookie": "session=new"})
        return web.Response(status=500 if session else 401, text="log in")
    if request.path == "/describe":
        if "if-none-match" in request.headers:
            return web.Response(status=304)
        return web.json_response({name.lower(): value for name, value in request.headers.items()}, status=401)
    if request.path == "/stream":
        response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
        await response.prepare(request)
        await response.write(b"first\n")
        await asyncio.Event().wait()
    if request.path == "/text":
        body = TEXT * int(request.query.get("copies", 1))
        return web.Response(body=body, headers={"Content-Type": "text/plain", "ETag": '"1"', **request.query})
    return web.Response(text=f"{request.headers.getall('x-user', [])} {await request.text()}")


def route(filters: dict[str, Any], path: str = "/") -> dict[tuple[str, str], dict[str, Any]]:
    services = [{"Name": "api"}]
    rule = {"Matches": [{"Path": {"Match": "prefix", "Value": path}}], "Filters": filters, "Services": services}
    return {("http-route", "api"): {"Parents": PARENTS, "Rules": [rule, {"Services": services}]}}


async def service(mesh: Mesh, name: str, port: int, protocol: str) -> Member:
    member = await mesh.member(name, f"{name}-1", port=port)
    await member.push(self=msgspec.structs.replace(member.sidecar.config.self, protocol=protocol))
    await member.allow("edge")
    return member


@asynccontextmanager
async def serving(filters: dict[str, Any], path: str = "/") -> AsyncIterator[Gateway]:
    runner = web.ServerRunner(web.Server(respond, handler_cancellation=True), shutdown_timeout=0.1)
    await runner.setup()
    (port,) = free_ports(1)
    await web.TCPSite(runner, "127.0.0.1", port).start()
    try:
        async with Mesh() as mesh, gateway(mesh) as edge:
            members = {name: await service(mesh, name, port, "http") for name in ("api", "auth")}
            await edge.serve(route(filters, path), members, GatewayListener(trusted_proxies=("127.0.0.1",)))
            yield edge
    finally:
        await runner.cleanup()


def test_address_lists_treat_mapped_addresses_as_ipv4() -> None:
    lists = AddressLists(ClientAddresses(("10.0.0.0/8", "2001:db8::/32"), ("::ffff:10.1.0.0/112",)))
    assert all(map(lists.admits, ("10.2.0.1", "::ffff:10.2.0.1", "2001:db8::1")))
    assert not any(map(lists.admits, ("10.1.0.1", "::ffff:10.1.0.1", "11.0.0.1", "::1", "")))


@pytest.mark.external
@both_versions
async def test_address_lists_use_the_address_that_a_trusted_proxy_reports(version: str) -> None:
    async with serving({"ClientAddresses": {"Allow": ["10.0.0.0/8"]}}, "/admin") as edge:
        cases = (("/admin", "10.0.0.1"), ("/admin", "10.0.0.1, 11.0.0.1"), ("/", "11.0.0.1"))
        statuses = [(await fetch(edge, version, path, "-H", f"X-Forwarded-For: {by}"))[0] for path, by in cases]
        assert statuses == [200, 403, 200]
        assert (await fetch(edge, version, "/%61dmin"))[0] in (400, 403)


@pytest.mark.external
async def test_the_address_lists_of_the_listener_and_the_route_both_apply() -> None:
    async with serving({}) as edge:
        endpoints = {one.service: one for targets in edge.spec.targets.values() for one in targets}
        listener = {
            "Name": "web",
            "Port": 1,
            "Protocol": "http",
            "ClientAddresses": {"Allow": ["10.0.0.1", "10.0.0.2"]},
        }
        routes = route({"ClientAddresses": {"Allow": ["10.0.0.2", "10.0.0.3"]}})
        plan = listener_plan({("api-gateway", "edge"): {"Listeners": [listener]}, **routes})
        targets = dict.fromkeys(plan.targets, tuple(endpoints.values()))
        await edge.member.push(upstreams=(msgspec.structs.replace(edge.spec, plan=plan, targets=targets),))
        clients = (f"X-Forwarded-For: 10.0.0.{number}" for number in (1, 2, 3))
        assert [(await fetch(edge, "--http1.1", "/", "-H", client))[0] for client in clients] == [403, 200, 403]


@pytest.mark.external
@pytest.mark.parametrize(("protocol", "denied"), [("http", 403), ("tcp", 0)])
async def test_a_listener_has_its_own_address_lists(protocol: str, denied: int) -> None:
    async with serving({}) as edge:
        endpoints = {one.service: one for targets in edge.spec.targets.values() for one in targets}
        tcp = {("tcp-route", "api"): {"Parents": PARENTS, "Services": [{"Name": "api"}]}}
        for network, status in (("127.0.0.0/8", 200), ("10.0.0.0/8", denied)):
            listener = {"Name": "web", "Port": 1, "Protocol": protocol, "ClientAddresses": {"Allow": [network]}}
            plan = listener_plan({("api-gateway", "edge"): {"Listeners": [listener]}, **route({}), **tcp})
            targets = dict.fromkeys(plan.targets, tuple(endpoints.values()))
            spec = msgspec.structs.replace(edge.spec, protocol=protocol, plan=plan, targets=targets)
            await edge.member.push(upstreams=(spec,))
            assert (await edge.curl("/"))[0] == status
        telemetry = edge.member.sidecar.upstreams.by_name["web"].router.telemetry
        assert not telemetry.refusals.report(), "a rejected client is not a failure of the service"
        reasons = [streak.reason for streak in telemetry.failures(FailureLog(), 0)]
        assert reasons == (["address-denied"] if protocol == "tcp" else [])


@pytest.mark.external
@pytest.mark.parametrize(
    ("guard", "refusal"),
    [
        ({"ClientAddresses": {"Allow": ["127.0.0.2"]}}, 403),
        ({"ForwardAuth": {"Service": "auth", "Path": "/check"}}, 401),
    ],
)
async def test_head_passes_the_filters_of_the_get_rule(guard: dict[str, Any], refusal: int) -> None:
    async with serving(guard) as edge:
        endpoints = {one.service: one for targets in edge.spec.targets.values() for one in targets}
        entries = route(guard)
        entries["http-route", "api"]["Rules"][0]["Matches"][0]["Method"] = "GET"
        await edge.member.push(upstreams=(listener_upstream(edge.port, entries, endpoints),))
        admitted = ("--interface", "127.0.0.2", "-b", "session=good")
        assert (await fetch(edge, "--http1.1", "/", "-I"))[0] == refusal
        assert (await fetch(edge, "--http1.1", "/", "-I", *admitted))[0] == 200

        entries["http-route", "api"]["Rules"][1]["Services"] = [{"Name": "auth"}]
        await edge.member.push(upstreams=(listener_upstream(edge.port, entries, endpoints),))
        assert (await fetch(edge, "--http1.1", "/", "-I", *admitted))[0] == 403, "another service's rule"
        # A response to HEAD has no body, but a gRPC status has the message too.
        grpc_head = ("-I", "-H", "Content-Type: application/grpc")
        _, headers, _ = await fetch(edge, "--http2-prior-knowledge", "/", *grpc_head)
        assert "add a match for HEAD" in headers["grpc-message"]


@pytest.mark.external
@both_versions
async def test_forward_auth_admits_relays_and_fails_closed(version: str) -> None:
    settings = {"Service": "auth", "Path": "/check", "CopyHeaders": ["X-User"], "Timeout": "2s", "SignInURL": "/in"}
    async with serving({"ForwardAuth": settings}, "/app") as edge:
        forged = ("-H", "X-User: root", "-H", "X-Forwarded-Uri: /public")
        _, headers, body = await fetch(edge, version, "/app?a=1", "-b", "session=good", *forged, body=b"data")
        assert (body, headers["set-cookie"]) == (b"['ann POST /app?a=1 127.0.0.1'] data", "session=new")
        assert (await fetch(edge, version, "/public", *forged))[2] == b"[] "
        assert (await fetch(edge, version, "/app"))[::2] == (401, b"log in")
        _, headers, _ = await fetch(edge, version, "/app", "-H", "Accept: text/html")
        assert headers["location"] == f"/in?rd=http%3A%2F%2F127.0.0.1%3A{edge.port}%2Fapp"
        for session in ("broken", "slow"):
            assert (await fetch(edge, version, "/app", "-b", f"session={session}"))[0] == 503


@pytest.mark.external
@both_versions
async def test_the_authentication_service_gets_the_clients_headers_and_the_public_host(version: str) -> None:
    sent = {
        "sec-websocket-protocol": "bearer, token",
        "content-type": "text/plain",
        "if-match": '"1"',
        "range": "bytes=0-1",
        "x-forwarded-host": "shop.example",
    }
    async with serving({"ForwardAuth": {"Service": "auth", "Path": "/describe", "SignInURL": "/in"}}) as edge:

        async def described(**more: str) -> dict[str, str]:
            options = [part for name, value in (sent | more).items() for part in ("-H", f"{name}: {value}")]
            status, headers, body = await fetch(edge, version, "/a?b", *options, body=b"data")
            return headers if status == 302 else dict(json.loads(body))

        expected = sent | {"x-original-uri": "/a?b", "x-original-url": "http://shop.example/a?b"}
        seen = await described(**{"x-original-uri": "/forged"})
        assert seen.items() >= expected.items()
        assert "content-length" not in seen
        assert "if-match" not in await described(**{"if-none-match": "*"}), "a 304 is no decision"
        assert (await described(accept="text/html"))["location"] == "/in?rd=http%3A%2F%2Fshop.example%2Fa%3Fb"
        for value, host in (("forged.example, shop.example", "shop.example"), ("a/b", f"127.0.0.1:{edge.port}")):
            assert (await described(**{"x-forwarded-host": value}))["x-forwarded-host"] == host


@pytest.mark.external
@both_versions
async def test_compression_and_its_exceptions(version: str) -> None:
    accept = ("-H", "Accept-Encoding: br, gzip")
    async with serving({"Compression": {}}) as edge:
        for _ in range(2):  # the second response arrives on a pooled connection
            _, headers, body = await fetch(edge, version, "/text", *accept)
            assert (headers["content-encoding"], headers["etag"]) == ("gzip", 'W/"1"')
            assert (headers["vary"], gzip.decompress(body)) == ("Accept-Encoding", TEXT)
        for path, *options in (
            ("/text", "-b", "a=b"),
            ("/text", "-r", "0-5"),
            ("/text", "-I"),
            ("/text?Cache-Control=no-transform",),
            ("/text?Content-Type=text/event-stream",),
            ("/small",),
        ):
            assert "content-encoding" not in (await fetch(edge, version, path, *accept, *options))[1], path


@pytest.mark.external
@both_versions
async def test_a_slow_client_gets_the_whole_compressed_response(version: str) -> None:
    async with serving({"Compression": {}}) as edge:
        _, headers, body = await fetch(edge, version, "/text?copies=8", "--compressed", "--limit-rate", "12M")
        assert headers["content-encoding"] == "gzip"
        assert body == TEXT * 8


@pytest.mark.external
@both_versions
async def test_a_compressed_stream_is_not_delayed(version: str) -> None:
    async with serving({"Compression": {}}) as edge:
        command = ("curl", "-sN", "--compressed", version, f"http://127.0.0.1:{edge.port}/stream")
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        try:
            assert await asyncio.wait_for(process.stdout.readline(), 20) == b"first\n"
        finally:
            process.kill()
            await process.communicate()


def test_accept_encoding_has_weights() -> None:
    accepted = {b"GZIP;q=0.5": True, b"*": True, b"gzip;q=0, *": False, b"gzip;q=0.1, identity": False, b"br": False}
    assert {value: accepts_gzip(headers_of([(b"accept-encoding", value)])) for value in accepted} == accepted


def frame(message: bytes, flags: bytes = b"\0") -> bytes:
    return flags + len(message).to_bytes(4, "big") + message


def test_a_text_response_is_padded_only_after_a_frame() -> None:
    frames, transform = [frame(b"ab"), frame(b""), frame(b"abcdef")], TextResponse()
    output = b"".join(transform.convert(bytes([byte]), more=False) for byte in b"".join(frames))
    assert output == b"".join(map(base64.b64encode, frames))


@pytest.mark.external
@both_versions
async def test_grpc_web_reaches_a_grpc_server(version: str) -> None:
    async def twice(request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield request
        yield request

    server = grpc.aio.server()
    methods = {"Twice": grpc.unary_stream_rpc_method_handler(twice)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Echo", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with Mesh() as mesh, gateway(mesh) as edge:
            entries = {**route({"GRPCWeb": True}), ("service-defaults", "api"): {"Protocol": "grpc"}}
            await edge.serve(entries, {"api": await service(mesh, "api", port, "grpc")})
            binary, text = (("-H", f"Content-Type: application/grpc-web{kind}") for kind in ("+proto", "-text"))
            message = frame(TEXT[:500_000])
            _, headers, body = await fetch(edge, version, "/Echo/Twice", *binary, body=message)
            assert headers["content-type"] == "application/grpc-web+proto"
            assert body.startswith(message * 2 + b"\x80")
            assert b"grpc-status:0\r\n" in body[-100:]
            encoded = base64.b64encode(message)
            frames = (await fetch(edge, version, "/Echo/Twice", *text, body=encoded))[2]
            assert frames == encoded * 2 + base64.b64encode(body[2 * len(message) :])
            assert (await fetch(edge, version, "/Echo/Nope", *binary, body=frame(b"")))[1]["grpc-status"] == "12"
            assert (await fetch(edge, version, "/Echo/Twice", *text, body=b"!!!!"))[0] == 400
    finally:
        await server.stop(None)
