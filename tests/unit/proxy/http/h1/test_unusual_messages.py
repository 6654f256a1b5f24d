"""Unusual HTTP/1.1 that real programs send: custom methods, bare line feeds and tunnels."""

import asyncio
import re
from email.utils import parsedate_to_datetime

import pytest

from proxy.http.h1.parser import RequestParser
from proxy.http.options import HttpOptions
from proxy.net.memory_budget import MemoryBudget
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from tests.support.http.filter import Answer, App, Seen, policy_of, rig, simple
from tests.support.promises import PATIENCE_S
from tests.unit.proxy.http.h1.support_inbound import GET, replies

CONNECT = b"CONNECT db.example:5432 HTTP/1.1\r\nHost: db.example:5432\r\n\r\n"


def parsed(*pieces: bytes, head_bytes_max: int = 64 * 1024) -> list[tuple[bytes, bytes, bytes, int]]:
    """Return method, target, body and refusing status of each request in ``pieces``."""
    parser = RequestParser(HttpOptions(head_bytes_max=head_bytes_max), MemoryBudget())
    for piece in pieces:
        parser.feed(piece)
    found = []
    for message in parser.messages:
        head, refusal = message.head, message.rejection
        method, target = (head.method, head.target) if head is not None else (b"", b"")
        found.append((method, target, b"".join(message.body), refusal.status if refusal is not None else 0))
    return found


def octets(data: bytes) -> list[bytes]:
    return [data[at : at + 1] for at in range(len(data))]


@pytest.mark.parametrize("method", [b"BREW", b"CHECKIN", b"GETALL", b"PLAY", b"X-DO.IT", b"brew"])
def test_a_custom_method_is_parsed_whole_or_in_pieces(method: bytes) -> None:
    data = method + b" /pot HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi"
    assert parsed(data) == parsed(*octets(data)) == [(method, b"/pot", b"hi", 0)]
    assert parsed(data, data) == [(method, b"/pot", b"hi", 0)] * 2


@pytest.mark.parametrize(
    "before",
    [
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b""),
        (b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 7\r\n\r\n\r\n\r\nGET", b"\r\n\r\nGET"),
        (
            b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n6\r\na\r\n\r\nb\r\n0\r\nX: y\r\n\r\n",
            b"a\r\n\r\nb",
        ),
    ],
)
def test_a_custom_method_may_follow_another_request_in_the_same_segment(before: tuple[bytes, bytes]) -> None:
    first, body = before
    brew = b"BREW /pot HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi"
    data = first + first + brew + first + brew
    method = first[:3]
    made = [(method, b"/", body, 0), (method, b"/", body, 0), (b"BREW", b"/pot", b"hi", 0)]
    made += [(method, b"/", body, 0), (b"BREW", b"/pot", b"hi", 0)]
    assert parsed(data) == made
    for at in range(1, len(data)):
        assert parsed(data[:at], data[at:]) == made, (data[:at], data[at:])


def test_a_custom_method_has_the_same_limits_as_others() -> None:
    assert [each[3] for each in parsed(b"BREW / HTTP/1.1\r\nX: ", b"a" * 3000, head_bytes_max=2000)] == [431]
    assert [each[3] for each in parsed(b"B" * 100)] == [400]
    assert [each[3] for each in parsed(b"BREW / HTTP/1.1\r\nHost: a\r\nX : b\r\n\r\n")] == [400]


@pytest.mark.parametrize("second", [b"content-length: 2", b"Content-Length:2 ", b"CONTENT-LENGTH: 2, 2"])
def test_a_repeated_content_length_is_merged(second: bytes) -> None:
    data = b"PUT / HTTP/1.1\r\nContent-Length: 2\r\nHost: a\r\n" + second + b"\r\n\r\nhi"
    assert parsed(data) == parsed(*octets(data)) == [(b"PUT", b"/", b"hi", 0)]


def test_the_host_of_an_absolute_target_takes_precedence() -> None:
    parser = RequestParser(HttpOptions(), MemoryBudget())
    parser.feed(b"GET http://b.example:81/x HTTP/1.1\r\nHost: a\r\nX: y\r\n\r\n")
    parser.feed(b"GET http://c.example HTTP/1.0\r\n\r\n")
    heads = [message.head for message in parser.messages]
    assert [head.headers.fields()[0] for head in heads if head is not None] == [
        (b"host", b"b.example:81"),
        (b"host", b"c.example"),
    ]
    assert heads[0] is not None
    assert (
        heads[0].serialize(b"/x", heads[0].headers).startswith(b"GET /x HTTP/1.1\r\nhost: b.example:81\r\nX: y\r\n")
    )


async def test_a_forwarded_request_gets_via_and_a_response_gets_date() -> None:
    async with rig() as r:
        answers = replies(await r.exchange(b"GET / HTTP/1.1\r\nHost: a\r\nVia: 1.0 first\r\n\r\n" + GET))
        assert [seen.header("via") for seen in r.app.seen] == [["1.0 first", "1.1 lictor"], ["1.1 lictor"]]
        await r.exchange(b"GET / HTTP/1.0\r\n\r\n")
        assert r.app.seen[-1].header("via") == ["1.0 lictor"]
        for _, headers, _ in answers:
            assert parsedate_to_datetime(headers["date"]).tzinfo is not None
    async with rig(App(simple(extra="Date: Mon, 01 Jan 2024 00:00:00 GMT\r\n"))) as r:
        answer = await r.exchange(GET * 2)
        assert re.findall(rb"(?i)\r\ndate: ([^\r]+)", answer) == [b"Mon, 01 Jan 2024 00:00:00 GMT"] * 2
    async with rig(policy=policy_of()) as r:
        assert b"\r\ndate: " in await r.exchange(GET), "a refusal of the proxy's own says when, too"


async def test_an_app_may_end_its_lines_with_a_bare_line_feed() -> None:
    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for octet in octets(b"HTTP/1.0 200 OK\nContent-Type: text/plain\nContent-Length: 2\n\nok"):
            writer.write(octet)
            await asyncio.sleep(0)

    async with rig(App(answer)) as r:
        ((status, headers, body),) = replies(await r.exchange(GET))
        assert (status, headers["content-type"], body) == (200, "text/plain", b"ok")


async def test_an_app_may_repeat_content_length() -> None:
    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for octet in octets(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok"):
            writer.write(octet)
            await asyncio.sleep(0)

    async with rig(App(answer)) as r:
        answers = replies(await r.exchange(GET * 2))
        assert [(status, body) for status, _, body in answers] == [(200, b"ok")] * 2
        assert r.app.connections == 1


def switching(status: bytes, head: bytes = b"") -> Answer:
    """Switch protocols, then answer in capitals."""

    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 " + status + b"\r\n" + head + b"\r\n")
        await echo(reader, writer)

    return answer


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"hello ")
    while data := await reader.read(100):
        writer.write(data.upper())
    writer.write_eof()


async def talk(port: int, request: bytes) -> tuple[bytes, bytes]:
    """Send ``request``, then a word when the head of the answer has come; return the head and what follows."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        async with asyncio.timeout(PATIENCE_S):
            writer.write(request)
            head = await reader.readuntil(b"\r\n\r\n")
            writer.write(b"word")
            writer.write_eof()
            return head, await reader.read()
    finally:
        writer.close()


@pytest.mark.parametrize("protocol", [b"tcp", b"SPDY/3.1", b"mqtt, xmpp"])
async def test_a_connection_may_upgrade_to_protocols_other_than_websocket(protocol: bytes) -> None:
    """As ``docker exec`` and ``kubectl exec`` do; the first has a body before the switch."""
    first = protocol.partition(b",")[0]
    head = b"Connection: Upgrade\r\nUpgrade: " + first + b"\r\n"
    async with rig(App(switching(b"101 UPGRADED", head))) as r:
        request = b"POST /exec HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: " + protocol + b"\r\n"
        answer, rest = await talk(r.port, request + b"Content-Length: 2\r\n\r\n{}early ")
        assert answer.startswith(b"HTTP/1.1 101 UPGRADED\r\n")
        assert rest == b"hello EARLY WORD"
        assert (r.app.seen[0].body, r.app.seen[0].header("upgrade")) == (b"{}", [protocol.decode()])


async def test_connect_opens_a_tunnel_if_an_intention_allows_it() -> None:
    async with rig(App(switching(b"200 Connection established"))) as r:
        answer, rest = await talk(r.port, CONNECT)
        assert answer.startswith(b"HTTP/1.1 200 Connection established\r\n")
        assert b"connection:" not in answer.lower().replace(b"connection established", b"")
        assert rest == b"hello WORD"
        assert (r.app.seen[0].method, r.app.seen[0].target) == ("CONNECT", "db.example:5432")
        assert r.stats.requests == {("CONNECT", 200, "app"): 1}


@pytest.mark.parametrize(
    ("match", "status"),
    [
        (HTTPMatch(), 403),
        (HTTPMatch(path_prefix="/"), 403),
        (HTTPMatch(methods=("GET",)), 403),
        (HTTPMatch(methods=("CONNECT",)), 200),
    ],
)
@pytest.mark.parametrize("request_", [CONNECT, b"CONNECT /x HTTP/1.1\r\nHost: db\r\n\r\n"])
async def test_a_permission_must_name_connect(match: HTTPMatch, status: int, request_: bytes) -> None:
    """An app that answers 200 to any method would let requests through the tunnel that no permission sees."""
    intention = Intention(source_name="web", destination_name="db", permissions=(Permission("allow", match),))
    async with rig(App(switching(b"200 OK")), policy=policy_of(intention)) as r:
        answer, _ = await talk(r.port, request_)
        assert answer.startswith(b"HTTP/1.1 %d " % status)


async def test_a_declined_connect_stays_on_http() -> None:
    async with rig(App(simple(status="405 Method Not Allowed"))) as r:
        assert [status for status, _, _ in replies(await r.exchange(CONNECT + GET))] == [405, 405]
        assert [seen.target for seen in r.app.seen] == ["db.example:5432", "/x"]


async def test_go_net_rpc_is_served() -> None:
    """Its client says ``CONNECT`` with a path, in HTTP/1.0 and without a Host; both ends write bare line feeds."""

    async def answer(app: App, seen: Seen, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.0 200 Connected to Go RPC\n\n")
        await echo(reader, writer)

    async with rig(App(answer)) as r:
        head, rest = await talk(r.port, b"CONNECT /_goRPC_ HTTP/1.0\n\n")
        assert head.startswith(b"HTTP/1.1 200 Connected to Go RPC\r\n")
        assert rest == b"hello WORD"
        assert r.app.seen[0].target == "/_goRPC_"
