"""Which HTTP request heads the fast path parses, and which fall back to aiohttp."""

import itertools
from pathlib import Path

import pytest

from node.api.http.endpoints.table import all_routes
from node.api.http.requests.body import Body
from node.api.http.server.front.connection import Connection
from node.api.http.server.front.heads import HEAD_BYTES_MAX, Head, HeadCache, parse_head
from node.api.http.server.front.request import PlainRequest
from node.api.http.server.front.routing import Router
from tests.unit.node.api.http.server.front.support_front import both


def test_every_streaming_route_is_known_to_the_listener() -> None:
    streams = tuple({route.path.partition("{")[0] for route in all_routes() if route.streams})
    cache = HeadCache(streams)
    for route in all_routes():
        path = route.path.replace("{id}", "x").partition("{")[0]
        for method in set(route.methods) & {"GET", "PUT", "POST", "DELETE"}:
            head = f"{method} {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode()
            assert (cache.head(head) is None) == path.startswith(streams), path
    assert cache.head(b"GET /v1/agent/%6Donitor HTTP/1.1\r\nHost: a\r\n\r\n") is None


@pytest.mark.slow
async def test_the_routes_found_are_the_ones_that_aiohttp_finds(tmp_path: Path) -> None:
    async with both(tmp_path) as (node, _, _):
        app = node.runner.app
        router, found = Router(app), set()
        paths = [route.path.replace("{id}", "x").partition("{")[0] for route in all_routes()]
        paths += [
            "/v1/kv/a/b",
            "/v1/kv/a%2Fb",
            "/v1/kv//",
            "/v1/kv/../x",
            "/v1/kv",
            "/v1/kvx",
            "/v1/health/service/a/b",
        ]
        for path in paths + [path + "x" for path in paths]:
            for method in ("GET", "PUT", "POST", "DELETE"):
                head = parse_head(f"{method} {path} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
                assert head is not None
                request = PlainRequest(app, head, Body(b""), Connection(node.runner.listener))
                theirs = await app.router.resolve(request)
                if (ours := router.known_match(head)) is not None:
                    assert (ours.route, dict(ours)) == (theirs.route, dict(theirs)), (method, path)
                    found.add(path)
        assert {"/v1/kv/a/b", "/v1/session/renew/x", "/v1/health/service/a/b"} <= found


def test_the_cache_of_heads_is_bounded() -> None:
    cache = HeadCache((), entries_max=4)
    heads = [f"GET /v1/kv/{n} HTTP/1.1\r\nHost: a\r\n\r\n".encode() for n in range(10)]
    first = cache.head(heads[0])
    assert cache.head(heads[0]) is first
    for head in heads:
        cache.head(head)
        cache.head(heads[0])
    assert len(cache) == 4
    assert cache.head(heads[0]) is first
    cache.head(b"PUT /v1/kv/x HTTP/1.1\r\nHost: a\r\n\r\n")
    cache.head(b"GET /v1/kv/" + b"y" * 3000 + b" HTTP/1.1\r\nHost: a\r\n\r\n")
    assert len(cache) == 4


@pytest.mark.parametrize(
    "head",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.0\r\nHost: a\r\n\r\n",
        b"GET / HTTP/2.0\r\nHost: a\r\n\r\n",
        b"HEAD / HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nhost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: +5\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 5, 5\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999999999999\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n",
        b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Encoding: gzip\r\nContent-Length: 5\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nConnection: keep-alive, X-Y\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nX : y\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\n X: y\r\n\r\n",
        b"GET / HTTP/1.1\nHost: a\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: a\r\nX: \x01\r\n\r\n",
        b"GET /\x7f HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET /#a HTTP/1.1\r\nHost: a\r\n\r\n",
        b"GET a HTTP/1.1\r\nHost: a\r\n\r\n",
        b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n",
        b"\r\n\r\n",
        b"junk\r\n\r\n",
        b"GET /" + b"x" * HEAD_BYTES_MAX + b" HTTP/1.1\r\nHost: a\r\n\r\n",
    ],
)
def test_a_head_that_is_not_plain_is_not_parsed(head: bytes) -> None:
    assert parse_head(head) is None


FIRST_LINES = [
    b"GET /v1/kv/a?x HTTP/1.1\r\n", b"PUT /v1/kv/a HTTP/1.1\r\n", b"DELETE /v1/kv/%61 HTTP/1.1\r\n",
    b"PUT /v1/kv/a HTTP/1.0\r\n", b"PATCH /v1/kv/a HTTP/1.1\r\n", b"PUT  /v1/kv/a HTTP/1.1\r\n", b"\r\n",
    b"PUT /v1/kv/a b HTTP/1.1\r\n", b"PUT /v1/kv/a HTTP/1.1\n", b"\r\nGET / HTTP/1.1\r\n", b"PUT /v1/kv/a\r\n",
    b"put /v1/kv/a HTTP/1.1\r\n", b"GET http://a/v1/kv/a HTTP/1.1\r\n", b"PUT /v1/kv/\xc3\xbc HTTP/1.1\r\n", b"",
    b"GET /" + b"x" * HEAD_BYTES_MAX + b" HTTP/1.1\r\n", b"PUT /v1/snapshot HTTP/1.1\r\n",
    b"GET / HTTP/1.1\r\nX:\r\n", b"GET / HTTP/1.1\r\n\r\n",
]  # fmt: skip


LINES_BELOW = [
    b"Host: a\r\n\r\n", b"Host: a\r\nContent-Length: 3\r\n\r\n", b"Host: a\r\nContent-Length: 0\r\n\r\n",
    b"Host: a\r\nhost: b\r\n\r\n", b"Content-Length: 3\r\n\r\n", b"Host: a\r\nContent-Length: 3, 3\r\n\r\n",
    b"Host : a\r\n\r\n", b"Host: a\r\nTransfer-Encoding: chunked\r\n\r\n",
    b"Host: a\r\nX: " + b"x" * 3000 + b"\r\n\r\n",
    b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"\r\n", b"Host: a\r\nConnection: close\r\n\r\n", b"Host: a\n\r\n\r\n",
]  # fmt: skip


def test_cached_header_lines_do_not_depend_on_the_request_line() -> None:
    def told(head: Head | None) -> object:
        if head is None:
            return None
        return head.method, head.target, head.body_size, head.size, head.raw, repr(head.fields.headers)

    taken = 0
    for warm in FIRST_LINES:
        cache = HeadCache(("/v1/snapshot",))
        for below in LINES_BELOW:
            cache.head(warm + below)
        for first, below in itertools.product(FIRST_LINES, LINES_BELOW):
            data = first + below
            alone = parse_head(data)
            if alone is not None and alone.target.startswith("/v1/snapshot"):
                alone = None
            assert told(cache.head(data)) == told(alone), data
            taken += alone is not None
    assert taken > 100


def test_a_plain_head_is_parsed() -> None:
    data = b"PUT /v1/kv/a?x=1 HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nConnection: Keep-Alive\r\nX:  y \r\n\r\n"
    head = parse_head(data)
    assert head is not None
    assert (head.size, head.body_size, head.method, head.target) == (
        len(data),
        5,
        "PUT",
        "/v1/kv/a?x=1",
    )
    assert head.fields.headers["x"] == "y"
