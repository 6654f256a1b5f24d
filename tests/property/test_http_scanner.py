"""The scanner's fast path gives the same results as llhttp, for ordinary messages and for damaged ones."""

import random
import re
from itertools import pairwise
from typing import Any

import pytest
from httptools import HttpRequestParser, HttpResponseParser

from proxy.http.h1.head import Http1Request, Http1Response, read_request_head, read_response_head
from proxy.http.h1.parser import RequestParser
from proxy.http.h1.scanner import HeadScanner
from proxy.http.h1.upstream import UpstreamConnection
from proxy.http.options import HttpOptions
from proxy.message.octets import printable_end
from proxy.net.channel import Data
from proxy.net.memory_budget import MemoryBudget

OPTIONS = HttpOptions(
    head_bytes_max=400, header_count_max=8, response_head_bytes_max=400, response_header_count_max=8
)
REQUEST_LINES = [
    b"%b %b HTTP/1.1" % (method, target)
    for method in (b"GET", b"POST", b"PUT", b"HEAD", b"OPTIONS", b"PATCH", b"DELETE", b"PURGE")
    for target in (b"/", b"/a/b?c=d&e=%20", b"//x/../y?")
]
STATUS_LINES = [b"HTTP/1.1 " + rest for rest in (b"200 OK", b"200 ", b"204 x", b"304 x", b"404 Not Found", b"999 a")]
PLAIN = [b"Accept: */*", b"x_y: a  b", b"Cookie: " + b"k=v; " * 30 + b"z", b"Date: today", b"Authorization: Bearer x"]
SPECIAL = [
    b"Connection: close", b"connection: Keep-Alive", b"Connection: accept", b"Connection: upgrade", b"Upgrade: x",
    b"Keep-Alive: timeout=5", b"TE: trailers", b"Proxy-Connection: close", b"Expect: 100-continue", b"Host: other",
    b"Content_Length: 3", b"transfer_encoding: chunked", b"X-Forwarded-Client-Cert: a", b"x_forwarded-client-cert: a",
    b"Authorization: NTLM x", b"Proxy-Authorization: Bearer x, Negotiate", b"HTTP2-Settings: a", b"Content-Length: 3",
    b"Content-Length: +3", b"Content-Length: " + b"9" * 19, b"Transfer-Encoding: chunked", b"Transfer-Encoding: gzip",
    b"Empty:", b"Empty: ", b"Tight:a", b"Padded:  a ", b"Tab: a\tb", b" folded", b"Name : a", b": a", b"High: \xe9",
]  # fmt: skip
BODIES = [
    ([], b""),
    ([b"Content-Length: 0"], b""),
    ([b"content-length: 012"], b"hello\r\n\r\nall"),
    ([b"Transfer-Encoding: Chunked"], b"5\r\nhello\r\n3;a=b\r\nall\r\n0\r\nSum: 1\r\n\r\n"),
]


@pytest.fixture(autouse=True)
def as_if_compiled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("proxy.http.h1.scanner.INTERPRETED", False)


def message(chance: random.Random, *, request: bool) -> bytes:
    """Return a message that is ordinary, or nearly so."""
    framing, body = chance.choice(BODIES)
    lines = [*framing, *chance.choices(PLAIN, k=chance.randrange(7)), *[b"Host: a.example:80"] * request]
    lines += chance.choices(SPECIAL, k=chance.choice((0, 0, 0, 1, 1, 2)))
    chance.shuffle(lines)
    text = bytearray(b"\r\n".join([chance.choice(REQUEST_LINES if request else STATUS_LINES), *lines, b"", body]))
    for _ in range(chance.choice((0, 0, 1, 1, 2))):
        at = chance.randrange(len(text))
        octet = chance.choice(b"\r\n\t :,_#\0\x7f") if chance.random() < 0.5 else chance.randrange(256)
        text[at : at + chance.randrange(2)] = bytes([octet] * chance.randrange(2))
    return bytes(text)


def pieces(chance: random.Random, data: bytes) -> list[bytes]:
    cuts = {0, len(data), *(chance.randrange(len(data)) for _ in range(chance.randrange(4)))}
    return [data[start:end] for start, end in pairwise(sorted(cuts))]


def described(head: Http1Request | Http1Response) -> dict[str, Any]:
    """Return all that is known of a head."""
    values = {name: getattr(head, name) for name in dir(head) if not name.startswith("_")}
    return {name: value for name, value in values.items() if not callable(value)} | {"headers": head.headers.block()}


class Llhttp:
    """Parses one head without the scanner. Raises unless it is valid."""

    def __init__(self, text: bytes, *, request: bool) -> None:
        self.first, self.fields, self.request = b"", list[tuple[bytes, bytes]](), request
        self.parser: Any = (HttpRequestParser if request else HttpResponseParser)(self)
        self.parser.feed_data(text[:-1])
        assert not hasattr(self, "head"), "the head ends earlier"
        self.parser.feed_data(text[-1:])

    def on_url(self, text: bytes) -> None:
        self.first += text

    on_status = on_url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.fields.append((name, value))

    def on_headers_complete(self) -> None:
        parser, keep_alive = self.parser, self.parser.should_keep_alive()
        assert parser.get_http_version() == "1.1"
        self.head: Http1Request | Http1Response
        if self.request:
            self.head = read_request_head(parser.get_method(), self.first, "1.1", self.fields, keep_alive=keep_alive)
        else:
            self.head = read_response_head(parser.get_status_code(), self.first, self.fields)
            self.head.keep_alive = keep_alive


def is_scanned_alike(text: bytes, *, request: bool) -> bool:
    """Return whether the scanner accepts a head; if so, it must agree with llhttp."""
    scanner = HeadScanner(OPTIONS.head_bytes_max, OPTIONS.header_count_max)
    head = scanner.request(text, 0) if request else scanner.response(text)
    if head is not None:
        full = Llhttp(text[: scanner.end], request=request)
        assert described(head) == described(full.head), text
        assert len(full.fields) <= OPTIONS.header_count_max
        assert scanner.end <= OPTIONS.head_bytes_max
    return head is not None


@pytest.mark.parametrize("is_request", [True, False])
def test_the_scanner_parses_a_head_as_llhttp_does(is_request: bool) -> None:
    chance = random.Random(1)
    scanned = sum(is_scanned_alike(message(chance, request=is_request), request=is_request) for _ in range(8000))
    assert 1500 < scanned < 6500, "both paths are exercised"


@pytest.mark.parametrize(
    "text",
    [
        b"PUT /a?b HTTP/1.1\r\nHost: a\r\nTE: b\r\nContent-Length: 1\r\nConnection: close\r\nA: bc\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nDate: a\r\nTransfer-Encoding: chunked\r\nA: bc\r\n\r\n",
    ],
)
def test_the_scanner_agrees_for_any_byte_at_any_position(text: bytes) -> None:
    request = not text.startswith(b"HTTP")
    assert is_scanned_alike(text, request=request)
    for at in range(len(text)):
        assert not is_scanned_alike(text[:at], request=request)
        for octet in range(256):
            is_scanned_alike(text[:at] + bytes([octet]) + text[at + 1 :], request=request)
            is_scanned_alike(text[:at] + bytes([octet]) + text[at:], request=request)


def test_the_eight_byte_scan_finds_the_first_unprintable_byte() -> None:
    for filler in (b" ", b"~"):
        for at in range(18):
            for octet in range(256):
                for after in (filler, b"\0", b"\x7f", b"\xff"):
                    data = filler * at + bytes([octet]) + after * 9
                    assert printable_end(data, 0) == len(re.split(rb"[^ -~]", data)[0])


def requests_in(received: list[bytes]) -> list[object]:
    parser = RequestParser(OPTIONS, MemoryBudget())
    for piece in received:
        parser.feed(piece)
    return [
        (one.head and described(one.head), b"".join(one.body), one.trailers, one.complete, bool(one.rejection))
        for one in parser.messages
    ] + [parser.stopped, parser.head_started, parser.after_upgrade and bytes(parser.after_upgrade)]


def test_pipelined_requests_are_the_same_whether_scanned_or_not() -> None:
    """A head that arrives in two pieces is never scanned."""
    chance = random.Random(2)
    for _ in range(2000):
        texts = [message(chance, request=True) for _ in range(3)]
        unscanned = [piece for text in texts for piece in (text[:1], text[1:])]
        if any(len(text) > OPTIONS.head_bytes_max for text in texts):
            continue  # where an oversized head is rejected depends on its pieces
        assert requests_in(pieces(chance, b"".join(texts))) == requests_in(unscanned), texts


class Client:
    """A ResponseHandler that records what it is given."""

    def __init__(self) -> None:
        self.output, self.outcome = b"", ""

    def response_head(self, server: UpstreamConnection, head: Http1Response) -> bool:
        head.has_date = True
        return True

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        self.output += b"".join(pieces)

    def response_complete(self, server: UpstreamConnection) -> None:
        self.outcome = f"complete, reusable: {server.reusable}"

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        self.outcome = "switched"

    def server_lost(self, server: UpstreamConnection, error: Exception | None) -> None:
        self.outcome = self.outcome or "lost"

    def server_backpressure(self, server: UpstreamConnection, full: bool) -> None:
        pass


def forwarded(responses: list[list[bytes]]) -> list[tuple[bytes, str]]:
    """Return what the clients get of consecutive responses on a connection."""
    server = UpstreamConnection(Client(), OPTIONS, MemoryBudget())
    results = []
    for received in responses:
        server.attach(client := Client())
        server.begin(Http1Request(b"GET", b"/", http10=False, keep_alive=True), keep_client=True)
        for piece in received:
            server.write(piece)
        results.append((client.output, client.outcome))
        if server.busy or not server.reusable:
            break
    return results


def test_consecutive_responses_are_the_same_whether_scanned_or_not() -> None:
    chance = random.Random(3)
    for _ in range(2000):
        responses = [pieces(chance, message(chance, request=False)) for _ in range(3)]
        unscanned = [[first[:1], *filter(None, [first[1:]]), *rest] for first, *rest in responses]
        assert forwarded(responses) == forwarded(unscanned), responses
