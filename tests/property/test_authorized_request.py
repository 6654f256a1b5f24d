"""The request that was authorized is the request that the app receives.

Generated requests without a JWT pass through real proxies. Under every interpretation in
`app_readings`, no request that reaches the app may require a JWT, be denied, exceed a rate limit, or
escape the prefix that its route rewrites it to.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import h2.config
import h2.connection
import h2.events
import pytest
from msgspec.structs import replace

from raftstate.entries import compile_plan
from raftstate.model.proxy.normalization import KEEP_UNCHANGED, RequestNormalization
from raftstate.model.proxy.plan import Match, QueryCondition
from raftstate.model.proxy.request_limits import RequestLimit, RequestLimits
from raftstate.model.rows.intention import ALLOW, DENY, HeaderMatch, HTTPMatch, Intention, Permission
from tests.support.gateways.ingress import PARENTS, EntrySource, gateway
from tests.support.http import app_readings as readings
from tests.support.http.filter import App, Seen
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Member, Mesh, hang_up
from tests.support.trust.jwt import provider

REQUESTS = 300
HOST, PRIVATE_HOST = "shop.example", "private.example"
EXACT = {"/admin": "/admin", "/a:b": "/a:b", "/c%2Bd": "/c+d"}
PREFIXES = {"/private/": "/private/", "/caf%C3%A9": "/café", "/na%c3%afve": "/naïve"}
"""The protected paths: as routes and limits spell them, and what they mean."""
PUBLIC = "/th%C3%A9"
"""Needs no JWT even at the private host."""
NAMES = ("admin", "private", "café", "naïve", "a:b", "c+d", "assets", "assets..", "files", "x")
NOISE = ("..", ".", "", "%2e%2e", ".%2E", "%252e%252e", "..;x", ";x", "..%3B", "x", "a%2Fb", "a%2Fb%2F..", "a%5Cb")
SEPARATORS = (*"/" * 24, "//", "\\", "%2f", "%5C", "%252F", "")
SUFFIXES = (*[""] * 8, ";x", ";", "%3Bx", ";x=1;y", "#x")
QUERIES = (*[""] * 12, "?do=view", "?do=delete", "?do=view&do=delete", "?do=delete&do=view", "?d%6F=delet%65")
QUERIES += ("?do=delete" + "&x" * 300,)
HOSTS = (*[HOST] * 14, f"{HOST}.", "SHOP.example:80", "Private.Example", "private.example.", "private.example.:80")
HEADERS = (("x-role", "admin"), ("X-Role", "guest"), ("x_role", "admin"), ("X_ROLE", "guest"))


class Sent(NamedTuple):
    target: str
    host: str = HOST
    headers: tuple[tuple[str, str], ...] = ()
    absolute: str = ""
    """The host in an absolute target, or in a ``host`` header beside ``:authority``."""


def generate(rng: random.Random) -> Sent:
    def spelled(name: str) -> str:
        escape = rng.choice(("%{:02X}", "%{:02x}"))
        odds = [0.04 if chr(byte).isalnum() else 0.5 for byte in range(128)] + [1.0] * 128
        return "".join(escape.format(byte) if rng.random() < odds[byte] else chr(byte) for byte in name.encode())

    target = ""
    for _ in range(rng.choice((1, 1, 1, 2, 2, 3, 4))):
        segment = spelled(rng.choice(NAMES)) if rng.random() < 0.7 else rng.choice(NOISE)
        target += (rng.choice(SEPARATORS) if target else "/") + segment + rng.choice(SUFFIXES)
    headers = tuple(rng.choices(HEADERS, k=rng.choice((*[0] * 8, 1, 2))))
    return Sent(target + rng.choice(QUERIES), rng.choice(HOSTS), headers, rng.choice((*[""] * 30, *HOSTS[-6:])))


async def send_http1(port: int, sent: Sent) -> None:
    target = f"http://{sent.absolute}{sent.target}" if sent.absolute else sent.target
    lines = "".join(f"{name}: {value}\r\n" for name, value in (("Host", sent.host), *sent.headers))
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {target} HTTP/1.1\r\n{lines}\r\n".encode())
    await reader.readline()
    await hang_up(writer)


async def send_http2(port: int, sent: Sent) -> None:
    config = h2.config.H2Configuration(validate_outbound_headers=False, normalize_outbound_headers=False)
    client = h2.connection.H2Connection(config)
    client.initiate_connection()
    start = [(":method", "GET"), (":scheme", "http"), (":authority", sent.host), (":path", sent.target)]
    headers = [(name.lower(), value) for name, value in sent.headers]
    client.send_headers(1, start + headers + [("host", sent.absolute)] * bool(sent.absolute), end_stream=True)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(client.data_to_send())
    ends = h2.events.ResponseReceived | h2.events.StreamReset
    while (data := await reader.read(65536)) and not any(isinstance(one, ends) for one in client.receive_data(data)):
        writer.write(client.data_to_send())
    await hang_up(writer)


Send = Callable[[int, Sent], Awaitable[None]]
both_versions = pytest.mark.parametrize("send", [send_http1, send_http2])


async def check(send: Send, port: int, app: App, fault: Callable[[Seen], str]) -> None:
    """Send the requests. ``fault`` returns what is wrong with one that the app has received."""
    rng, faults, received = random.Random(send.__name__), [], 0
    for _ in range(REQUESTS):
        app.seen.clear()
        async with asyncio.timeout(PATIENCE_S):
            await send(port, sent := generate(rng))
        received += len(app.seen)
        faults += [f"{sent} arrived as {seen.target}: {text}" for seen in app.seen if (text := fault(seen))]
    assert not faults, "\n".join(faults)
    assert received > REQUESTS / 10, "hardly anything was let through"


def protected_path_or_header(seen: Seen) -> str:
    for path in readings.paths(seen.target):
        if path in EXACT.values() or path.startswith(tuple(PREFIXES.values())):
            return f"the path reads as {path}"
    return "the role reads as admin" if "admin" in readings.header_values(seen.headers, "x-role") else ""


def protected(seen: Seen) -> str:
    if "delete" in readings.query_values(seen.target, "do"):
        return "the query reads as do=delete"
    return protected_path_or_header(seen)


def outside_of_prefix(seen: Seen) -> str:
    """Rewritten requests carry their prefix in a header."""
    for prefix in seen.header("x-prefix"):
        for path in readings.paths(seen.target):
            if not path.startswith(prefix):
                return f"the path reads as {path}, outside of {prefix}"
    return ""


class Http2App(App):
    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        config = h2.config.H2Configuration(False, header_encoding="latin-1", validate_inbound_headers=False)
        server = h2.connection.H2Connection(config)
        server.initiate_connection()
        while data := await reader.read(65536):
            for event in server.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    headers = [(str(name), str(value)) for name, value in event.headers]
                    self.seen.append(Seen("GET", dict(headers)[":path"], headers))
                    server.send_headers(event.stream_id, [(":status", "200")], end_stream=True)
            writer.write(server.data_to_send())


@asynccontextmanager
async def site_in_mesh(send: Send = send_http1) -> AsyncIterator[tuple[Mesh, Member, App]]:
    """Yield the service ``site``, whose app speaks the HTTP version of ``send``."""
    app, protocol = (App(), "http") if send is send_http1 else (Http2App(), "http2")
    async with Mesh() as mesh:
        site = await mesh.member("site", "site-1", port=(await mesh.app(app.handle)).port)
        await site.allow("edge", "web")
        await site.push(self=replace(site.sidecar.config.self, protocol=protocol))
        yield mesh, site, app


async def caller(mesh: Mesh, site: Member, **upstream: Any) -> int:
    """Return the port at which the service ``web`` reaches ``site``."""
    web = await mesh.member("web", "web-1", upstreams=("site",))
    await web.route("site", site.endpoint, **{"protocol": site.sidecar.config.self.protocol} | upstream)
    return web.ports.upstreams["site"]


REWRITES = {"/assets": "/static/", "/files/": "/static/files"}


def gateway_routes(*, jwt: bool) -> dict[tuple[str, str], Any]:
    def rule(*matches: Any, **filters: Any) -> dict[str, Any]:
        return {"Matches": list(matches), "Filters": filters, "Services": [{"Name": "site"}]}

    def path(kind: str, value: str) -> dict[str, Any]:
        return {"Path": {"Match": kind, "Value": value}}

    login = {"JWT": {"Providers": [{"Name": "okta"}]}} if jwt else {}
    matches = [
        *(path("exact", one) for one in EXACT),
        *(path("prefix", one) for one in PREFIXES),
        path("prefix", "/") | {"Headers": [{"Match": "exact", "Name": "x-role", "Value": "admin"}]},
        path("prefix", "/") | {"Query": [{"Match": "exact", "Name": "do", "Value": "delete"}]},
    ]
    public = path("prefix", PUBLIC)
    rewrites = [
        rule(path("prefix", old), URLRewrite={"Path": new}, Headers=[{"Set": {"x-prefix": new}}])
        for old, new in REWRITES.items()
    ]
    return {
        ("http-route", "site"): {"Parents": PARENTS, "Rules": [rule(*matches, **login), *rewrites, rule()]},
        ("http-route", "public"): {"Parents": PARENTS, "Hostnames": [PRIVATE_HOST], "Rules": [rule(public)]},
        ("http-route", "private"): {"Parents": PARENTS, "Hostnames": [PRIVATE_HOST], "Rules": [rule(**login)]},
    }


async def exhaust_limit(limiting: Member, send: Send, port: int) -> None:
    """Limit the protected requests to one of each kind, and send those."""
    matches = {
        **{Match(path_exact=one): Sent(one) for one in EXACT},
        **{Match(path_prefix=one): Sent(one) for one in PREFIXES},
        Match(header=(HeaderMatch("x-role", exact="admin"),)): Sent("/", headers=HEADERS[:1]),
        Match(query_param=(QueryCondition("do", exact="delete"),)): Sent("/?do=delete"),
    }
    await limiting.push(limits=(RequestLimits("test", tuple(RequestLimit(1e-6, 1, one) for one in matches)),))
    for sent in matches.values():
        await send(port, sent)


@both_versions
async def test_a_gateway_forwards_nothing_that_needs_a_jwt_or_leaves_its_prefix(send: Send) -> None:
    def fault(seen: Seen) -> str:
        if PRIVATE_HOST in readings.hosts(seen.headers):
            return "the host is the private one"
        return outside_of_prefix(seen) if seen.header("x-prefix") else protected(seen)

    async with site_in_mesh() as (mesh, site, app), gateway(mesh) as edge:
        await edge.serve(gateway_routes(jwt=True), {"site": site})
        await edge.member.push(jwt_providers=(provider(),))
        await check(send, edge.port, app, fault)
        app.seen.clear()
        harmless = [
            "/x;jsessionid=1",
            "/admin/x;y",
            "/@a%2fb",
            "/x//y/./z",
            "/x/a\\b",
            "/x%E9",
            PUBLIC,
            "/x?do=view&do=edit",
        ]
        for target in harmless:
            await send(edge.port, Sent(target, PRIVATE_HOST if target == PUBLIC else HOST))
        assert [seen.target for seen in app.seen] == harmless


@both_versions
async def test_a_gateway_forwards_nothing_that_is_over_a_rate_limit(send: Send) -> None:
    async with site_in_mesh() as (mesh, site, app), gateway(mesh) as edge:
        await edge.serve(gateway_routes(jwt=False), {"site": site})
        await exhaust_limit(edge.member, send, edge.port)
        await check(send, edge.port, app, protected)


@both_versions
async def test_a_sidecar_forwards_nothing_that_is_over_a_rate_limit(send: Send) -> None:
    async with site_in_mesh(send) as (mesh, site, app):
        port = await caller(mesh, site)
        await exhaust_limit(site, send, port)
        await check(send, port, app, protected)


@both_versions
async def test_a_sidecar_forwards_nothing_that_a_permission_denies(send: Send) -> None:
    denied = [
        *(HTTPMatch(path_exact=one) for one in EXACT.values()),
        *(HTTPMatch(path_prefix=one) for one in PREFIXES.values()),
        HTTPMatch(header=(HeaderMatch("x-role", exact="admin"),)),
    ]
    permissions = (*(Permission(DENY, one) for one in denied), Permission(ALLOW, HTTPMatch(path_prefix="/")))
    async with site_in_mesh(send) as (mesh, site, app):
        await site.push(intentions=(Intention("web", "site", permissions=permissions),))
        await check(send, await caller(mesh, site), app, protected_path_or_header)


@both_versions
async def test_a_service_router_rewrite_cannot_escape_its_prefix(send: Send) -> None:
    routes = [
        {
            "Match": {"HTTP": {"PathPrefix": old}},
            "Destination": {"PrefixRewrite": new, "RequestHeaders": {"Set": {"x-prefix": new}}},
        }
        for old, new in REWRITES.items()
    ]
    entries = {("service-defaults", "site"): {"Protocol": "http"}, ("service-router", "site"): {"Routes": routes}}
    plan = compile_plan("site", EntrySource(entries).lookup, "dc1")
    async with site_in_mesh(send) as (mesh, site, app):
        port = await caller(
            mesh, site, plan=plan, endpoints=(), targets=dict.fromkeys(plan.targets, (site.endpoint,))
        )
        await check(send, port, app, outside_of_prefix)


@both_versions
async def test_preserved_escaped_slashes_cannot_bypass_a_permission(send: Send) -> None:
    denied = [Permission(DENY, HTTPMatch(path_exact=one)) for one in EXACT.values()]
    denied += [Permission(DENY, HTTPMatch(path_prefix=one)) for one in PREFIXES.values()]
    denied += [Permission(DENY, HTTPMatch(header=(HeaderMatch("x-role", exact="admin"),)))]
    async with site_in_mesh(send) as (mesh, site, app):
        me = replace(site.sidecar.config.self, normalization=RequestNormalization(escaped_slashes=KEEP_UNCHANGED))
        await site.push(self=me, intentions=(Intention("web", "site", permissions=(*denied, Permission(ALLOW))),))
        await check(send, port := await caller(mesh, site), app, protected_path_or_header)
        await send(port, Sent("/@a%2fb"))
        assert app.seen[-1].target == "/@a%2fb"


@both_versions
@pytest.mark.parametrize("hop", ["route", "intention"])
async def test_an_overriding_method_must_be_allowed_too(send: Send, hop: str) -> None:
    methods = ("GET", "PUT")
    rule = {"Matches": [{"Method": one} for one in methods if hop == "route"], "Services": [{"Name": "site"}]}
    async with site_in_mesh() as (mesh, site, app), gateway(mesh) as edge:
        await edge.serve({("http-route", "site"): {"Parents": PARENTS, "Rules": [rule]}}, {"site": site})
        if hop == "intention":
            allowed = Permission(ALLOW, HTTPMatch(methods=methods))
            await site.push(intentions=(Intention("edge", "site", permissions=(allowed,)),))
        for name in ("X-HTTP-Method-Override", "X-HTTP-Method", "x_method_override"):
            for value in ("put", "delete", "PUT, DELETE"):
                await send(edge.port, Sent(f"/{value.replace(' ', '')}", headers=((name, value),)))
        assert [seen.target for seen in app.seen] == ["/put"] * 3
