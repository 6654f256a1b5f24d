"""An app behaves behind a gateway and sidecars as it does when it is called directly.

Seeded exchanges are made directly and through the proxies, over each pair of HTTP versions. What the app and the
client see may differ only as ``docs/reference/http-forwarding.md`` lists. Set ``SEED`` to try other exchanges.
"""

import asyncio
import os
import random
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from tests.support.gateways.ingress import gateway, to_all
from tests.support.http.peers import Fields, Message, call_http1, call_http2, serve_http1, serve_http2
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Member, Mesh

MANUAL = Path(__file__).parents[2] / "docs/reference/http-forwarding.md"
SEED = os.environ.get("SEED", "1")
EXCHANGES = 200
CALL = {"http": call_http1, "http2": call_http2}
SERVE = {"http": serve_http1, "http2": serve_http2}

ADDED_TO_REQUESTS = {
    b"via",
    b"x-forwarded-for",
    b"x-forwarded-proto",
    b"x-forwarded-host",
    b"x-forwarded-client-cert",
}
ADDED_TO_RESPONSES = {b"date"}
HOP_BY_HOP = {b"connection", b"transfer-encoding", b"te"}

METHODS = b"GET GET GET HEAD POST POST PUT PATCH DELETE OPTIONS TRACE QUERY PURGE".split()
METHODS += b"PROPFIND PROPPATCH MKCOL COPY MOVE LOCK UNLOCK REPORT MKCALENDAR VERSION-CONTROL CHECKIN BREW".split()
SEGMENTS = (
    b"a", b"b.txt", b"", b".", b"x/..", b"...", b".hidden", b"@scope%2fname", b"group%2Fproject", b"%2F", b"a%20b",
    b"a+b", b"%7Euser", b"%41", b"caf%C3%A9", b"caf%c3%a9", b"caf%E9", "café".encode(), b"a\\b", b"%5C", b"v;p=1",
    b"100%25", b"100%", b"%252F", b"%0A", b"https:", b"[1]", b"{a|b}", b'"q"', b"*",
)  # fmt: skip
QUERIES = (b"", b"", b"?", b"?a=1&a=2", b"?q=/../x", b"?q=%zz", b"?a[]=b+c;d", "?q=é".encode(), b"?next=//h/?x")
REQUEST_HEADERS = (
    (b"accept", b"*/*"), (b"accept", b"text/html;q=0.9, a/b"), (b"x-empty", b""), (b"x_under_score", b"1"),
    (b"x-name", "Zoë".encode()), (b"x-latin", b"caf\xe9"), (b"x-long", b"x" * 6000), (b"x-tab", b"a\tb  c"),
    (b"authorization", b"Basic YTpi"), (b"range", b"bytes=0-9,20-"), (b"if-none-match", b'W/"a", "b"'),
    (b"x-http-method-override", b"DELETE"), (b"x-method-override", b"PUT"), (b"depth", b"infinity"),
    (b"destination", b"http://shop.example/app/a%2Fb"), (b"accept-encoding", b"gzip, br"), (b"max-forwards", b"5"),
    (b"content-encoding", b"aws-chunked"), (b"origin", b"https://other.example"), (b"x-request-id", b"mine"),
    (b"cookie", b"a=1; b=2"), (b"cookie", b"c=3"),
)  # fmt: skip
STATUSES = b"200 200 200 201 204 206 207 301 304 401 404 418 429 500 502 503 504 599".split()
RESPONSE_HEADERS = (
    (b"set-cookie", b"a=1; Path=/"), (b"set-cookie", b"b=2; Expires=Wed, 21 Oct 2037 07:28 GMT"), (b"x-empty", b""),
    (b"location", b"//other.example/a%2Fb/../c"), (b"server", b"app/1"), (b"etag", b'"x"'), (b"x_under", b"1"),
    (b"content-disposition", "attachment; filename=é".encode()), (b"content-type", b"text/event-stream"),
    (b"content-encoding", b"gzip"), (b"www-authenticate", b'Basic realm="a"'), (b"x-long", b"y" * 6000),
    (b"dav", b"1, 2"), (b"vary", b"accept"), (b"vary", b"cookie"), (b"retry-after", b"1"),
)  # fmt: skip
INFORMATIONAL = (Message((b"103",), [(b"link", b"</a.css>; rel=preload")]), Message((b"102",)))


def add_body(rng: random.Random, message: Message) -> None:
    """Add a body that has a declared length, or trailers, or neither."""
    message.body = rng.randbytes(rng.choice((0, 1, 100, 20_000, 60_000)))
    framing = rng.choice(("length", "length", "stream", "trailers", "announced trailers"))
    if framing == "length":
        message.headers.append((b"content-length", b"%d" % len(message.body)))
    elif framing != "stream":
        message.trailers = [(b"x-checksum", b"abc"), (b"server-timing", b"db;dur=5")]
        message.headers += [(b"trailer", b"x-checksum, server-timing")] * (framing == "announced trailers")


def generate(rng: random.Random) -> tuple[Message, Message]:
    method = rng.choice(METHODS)
    # One level below the route's prefix: some apps read "/app/." as "/app", which selects another route.
    target = b"/app/v1/" + b"/".join(rng.choices(SEGMENTS, k=rng.randint(0, 3))) + rng.choice(QUERIES)
    request = Message((method, target), [(b"host", b"shop.example"), *rng.sample(REQUEST_HEADERS, rng.randint(0, 5))])
    response = Message((rng.choice(STATUSES),), rng.sample(RESPONSE_HEADERS, rng.randint(0, 4)))
    if method not in (b"HEAD", b"TRACE") and rng.random() < 0.6:
        add_body(rng, request)
    if request.body and rng.random() < 0.3:
        request.headers.append((b"expect", b"100-continue"))
        response.early = rng.random() < 0.3
    if response.start != (b"204",):
        add_body(rng, response)
    response.informational = rng.choices(INFORMATIONAL, k=rng.choice((0, 0, 0, 1, 2)))
    return request, response


def comparable(message: Message, added: set[bytes]) -> dict[str, Any]:
    """Return what must be the same with and without proxies."""
    headers: Fields = [one for one in message.headers if one[0] not in added | HOP_BY_HOP | {b"cookie"}]
    return {
        "start": message.start,
        "headers": headers,
        "cookies": b"; ".join(value for name, value in message.headers if name == b"cookie"),
        "body": message.body,
        "trailers": message.trailers,
        "informational": [(one.start, one.headers) for one in message.informational],
    }


class ScriptedApp:
    """Sends :attr:`response` to every request."""

    def __init__(self, protocol: str) -> None:
        self.protocol, self.port = protocol, 0
        self.response = Message()
        self.requests: list[Message] = []

    async def join(self, mesh: Mesh) -> Member:
        self.port = (await mesh.app(partial(SERVE[self.protocol], self._respond))).port
        site = await mesh.member("site", "site-1", port=self.port)
        await site.allow("edge", "web")
        await site.push(self=replace(site.sidecar.config.self, protocol=self.protocol))
        return site

    def _respond(self, request: Message) -> Message:
        self.requests.append(request)
        return self.response

    async def observe(self, call: Callable[[], Awaitable[Message]]) -> dict[str, Any]:
        """Return what the client and the app see of one exchange. A 5xx may have been retried."""
        self.requests.clear()
        async with asyncio.timeout(PATIENCE_S):
            response = await call()
        seen = {f"response {key}": value for key, value in comparable(response, ADDED_TO_RESPONSES).items()}
        for request in self.requests:
            seen |= {f"request {key}": value for key, value in comparable(request, ADDED_TO_REQUESTS).items()}
        return seen | {"requests": len(self.requests)}


async def compare(app: ScriptedApp, client: str, port: int) -> None:
    rng, differences = random.Random(f"{SEED} {client} {app.protocol}"), []
    for _ in range(EXCHANGES):
        request, app.response = generate(rng)
        direct = await app.observe(partial(CALL[app.protocol], app.port, request))
        proxied = await app.observe(partial(CALL[client], port, request))
        for key in direct:
            if direct[key] != proxied.get(key):
                differences.append(f"{request.start}: {key}: {direct[key]!r:.300} became {proxied.get(key)!r:.300}")
                break
    assert not differences, "\n".join(differences)


@pytest.mark.parametrize("client", CALL)
@pytest.mark.parametrize("protocol", SERVE)
async def test_through_a_gateway_and_a_sidecar(client: str, protocol: str) -> None:
    app = ScriptedApp(protocol)
    entries = {
        ("service-defaults", "site"): {"Protocol": protocol},
        ("http-route", "site"): to_all("site", "/app/"),
        ("http-route", "other"): to_all("other", "/"),
    }
    async with Mesh() as mesh, gateway(mesh) as edge:
        await edge.serve(entries, {"site": await app.join(mesh)})
        await compare(app, client, edge.port)


@pytest.mark.parametrize("protocol", SERVE)
async def test_through_two_sidecars(protocol: str) -> None:
    app = ScriptedApp(protocol)
    async with Mesh() as mesh:
        site, web = await app.join(mesh), await mesh.member("web", "web-1", upstreams=("site",))
        await web.route("site", site.endpoint, protocol=protocol)
        await compare(app, protocol, web.ports.upstreams["site"])


def test_the_manual_lists_every_header_that_may_differ() -> None:
    manual = MANUAL.read_text().lower()
    names = ADDED_TO_REQUESTS | ADDED_TO_RESPONSES | HOP_BY_HOP | {b"cookie"}
    assert [name for name in names if f"`{name.decode()}`" not in manual] == []
