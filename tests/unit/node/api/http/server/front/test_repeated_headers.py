"""Repeated request headers: harmless ones are accepted, and ambiguous ones are rejected."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.api.http.server.front.repeated_headers import BUFFERED_BYTES_MAX, RequestStream
from tests.support.api.http_api import serving
from tests.support.http.raw import RawClient
from tests.unit.node.api.http.server.front.support_front import HOST, get, put

KV = "/v1/kv/p"
CHUNKS = b"2;x=y\r\nab\r\n1\r\nc\r\n0\r\nX-Sum: 1\r\n\r\n"
TYPES = b"Content-Type: application/json\r\nContent-type: text/plain\r\n"
HARMLESS = {
    "Content-Type": TYPES,
    "User-Agent": b"User-Agent: a\r\nUser-Agent: b\r\n",
    "Content-Length": b"content-length: 3 \r\n",
    "Server, ETag": b'Server: a\r\nServer: a\r\nETag: "a"\r\nETag: "b"\r\n',
    "Max-Forwards": b"Max-Forwards: 1\r\n" * 3,
    "Content-Range, -Location": b"Content-Range: bytes 0-1/2\r\nContent-Location: /\r\n" * 2,
    "Accept, Cookie": b"Accept: a\r\nAccept: b\r\nCookie: a=b\r\nCookie: c=d\r\n",
}
HARMFUL = {
    "Host": HOST,
    "another Host": b"Host: localhost\r\n",
    "another length": b"Content-Length: 2\r\n",
    "a length of two": b"Content-Length: 3, 3\r\n",
    "Transfer-Encoding": b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n",
}


def chunked(more: bytes = b"") -> bytes:
    return b"PUT /v1/kv/p HTTP/1.1\r\n" + HOST + more + b"Transfer-Encoding: chunked\r\n\r\n" + CHUNKS


@pytest.mark.parametrize("name", HARMLESS)
async def test_a_harmless_repeated_header_is_accepted_in_every_form_of_request(tmp_path: Path, name: str) -> None:
    more = HARMLESS[name]
    big = put(KV, b"x" * 100_000, more=more.replace(b"3", b"100000"))
    form = more if name != "Content-Length" else b""
    requests = [
        put(KV, b"abc", more=more),
        chunked(form),
        big,
        b"\r\n" + put(KV, b"abc", more=more),
        get(f"{KV}?raw"),
    ]
    closing = put(KV, b"abc", more=more + b"Connection: close\r\n")
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        for request in [*requests, closing]:
            client.send(request)
            answer = await client.answer()
            assert answer.status == 200, answer.body


@pytest.mark.parametrize("name", HARMFUL)
async def test_an_ambiguous_repeated_header_is_rejected(tmp_path: Path, name: str) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        client.send(put(KV, b"abc", more=HARMFUL[name]))
        assert (await client.answer()).status == 400


REQUESTS = [
    (get(KV, b"Server: a\r\nserver:b\r\n"), get(KV, b"Server: a\r\n")),
    (
        put(KV, b"Server: a\r\nServer: a\r\n\r\n", more=TYPES),
        put(KV, b"Server: a\r\nServer: a\r\n\r\n", more=TYPES[:32]),
    ),
    (chunked(TYPES), chunked(TYPES[:32])),
    (b"\r\n", b"\r\n"),
]
UPGRADE = get("/", b"Connection: upgrade\r\nUpgrade: websocket\r\n")


@given(st.lists(st.sampled_from(REQUESTS), max_size=6), st.lists(st.integers(1, 200)), st.booleans())
def test_request_boundaries_are_found_however_the_stream_is_split(
    requests: list[tuple[bytes, bytes]], cuts: list[int], upgrade: bool
) -> None:
    sent = b"".join(one for one, _ in requests) + (UPGRADE + REQUESTS[0][0] if upgrade else b"")
    wanted = b"".join(one for _, one in requests) + (UPGRADE + REQUESTS[0][0] if upgrade else b"")
    stream, passed = RequestStream(), b""
    for cut in [*cuts, len(sent)]:
        passed += stream.feed(sent[:cut])
        sent = sent[cut:]
    assert passed == wanted


@pytest.mark.parametrize(
    "odd",
    [
        chunked().replace(b"2;", b"z;"),
        chunked().replace(b"chunked", b"gzip"),
        put(KV, b"").replace(b"Length: 0", b"Length: -1"),
        b"x" * BUFFERED_BYTES_MAX + b"x",
    ],
)
def test_unparseable_input_is_passed_through_unchanged(odd: bytes) -> None:
    stream = RequestStream()
    assert stream.feed(odd) + stream.feed(b"more") == odd + b"more"
