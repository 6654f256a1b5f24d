"""A gateway rejects ambiguous requests, and smuggled requests never reach an app. This includes HTTP/2 requests that
are translated for HTTP/1.1 apps.
"""

import asyncio
import re
from collections.abc import AsyncIterator

import pytest
from h2.errors import ErrorCodes

from proxy.http.h2.frames import PREFACE
from tests.support.apps.threads import QuietHandler, serving_http
from tests.support.gateways.ingress import Gateway, gateway, to_all
from tests.support.http.http2_cases import (
    ACK,
    HTTP,
    POST,
    SETTINGS,
    data,
    headers,
    literal,
    rst,
    string,
)
from tests.support.http.smuggled_requests import REFUSED
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Mesh


class Site(QuietHandler):
    """An app that keeps what it was asked."""

    seen: list[str]

    def _answer(self) -> None:
        self.seen.append(self.path)
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        self.answer(200, b"here")

    do_GET = do_POST = do_HEAD = do_OPTIONS = _answer


@pytest.fixture
async def edge(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Gateway, list[str]]]:
    """A plain listener, and what the app behind it was asked."""
    monkeypatch.setattr("proxy.listeners.ingress_upstream.HEAD_TIMEOUT_S", 1.0)
    monkeypatch.setattr("proxy.listeners.ingress_upstream.IDLE_TIMEOUT_S", 1.0)
    Site.seen = []
    with serving_http(Site) as port:
        async with Mesh() as mesh:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            async with gateway(mesh) as edge:
                route = to_all("site")
                route["Rules"][0]["Filters"] = {"TimeoutFilter": {"IdleTimeout": "1s"}}
                await edge.serve({("http-route", "site"): route}, {"site": site})
                yield edge, Site.seen


async def answers(edge: Gateway, sent: bytes) -> bytes:
    """Return all that a client gets, up to the end of the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", edge.port)
    got = b""
    try:
        writer.write(sent)
        async with asyncio.timeout(PATIENCE_S):
            while piece := await reader.read(65536):
                got += piece
    except ConnectionError:
        pass
    finally:
        writer.close()
    return got


@pytest.mark.external
async def test_smuggled_requests_reach_no_app(edge: tuple[Gateway, list[str]]) -> None:
    way, seen = edge
    smuggled = {name: sent for name, sent in REFUSED.items() if not sent.startswith(PREFACE)}
    got = await asyncio.gather(*(answers(way, sent) for sent in smuggled.values()))
    for name, answer in zip(smuggled, got, strict=True):
        statuses = re.findall(rb"HTTP/1\.1 (\d+) ", answer)
        assert len(statuses) == 1, (name, answer)
        assert statuses[0] in (b"400", b"405", b"408", b"431", b"501", b"504", b"505"), (name, answer)
    assert not [path for path in seen if "evil" in path]
    assert (await way.curl("/fine"))[0] == 200
    assert seen[-1] == "/fine"


ASK = POST + HTTP + b"\x01" + string(b"a")
PATH = b"\x04" + string(b"/x")
EVIL = b"GET /evil HTTP/1.1\r\nhost: a\r\n\r\n"
SMUGGLED = {
    "a coding": headers(ASK + PATH + literal(b"transfer-encoding", b"chunked")) + data(b"0\r\n\r\n" + EVIL, end=True),
    "a length that is too short": headers(ASK + PATH + literal(b"content-length", b"0")) + data(EVIL, end=True),
    "two lengths": headers(ASK + PATH + literal(b"content-length", b"0") * 2) + data(EVIL, end=True),
    "a line's end in a value": headers(ASK + PATH + literal(b"x", b"y\r\n\r\n" + EVIL), end=True),
    "a line's end in a name": headers(ASK + PATH + literal(b"x: y\r\n\r\n" + EVIL, b"y"), end=True),
    "a line's end in a path": headers(ASK + b"\x04" + string(b"/x HTTP/1.1\r\n\r\n" + EVIL), end=True),
    "a line's end in a host": headers(POST + HTTP + PATH + b"\x01" + string(b"a\r\n\r\n" + EVIL), end=True),
    "a line's end in a method": headers(b"\x02" + string(b"GET /evil HTTP/1.1\r\n") + HTTP + PATH, end=True),
    "a space in a method": headers(b"\x02" + string(b"GET /evil") + HTTP + PATH + b"\x01\x01a", end=True),
    "a line's end in a trailer": headers(ASK + PATH) + headers(literal(b"x", b"y\r\n\r\n" + EVIL), end=True),
}


async def test_http2_translation_allows_no_smuggling(edge: tuple[Gateway, list[str]]) -> None:
    way, seen = edge
    begin = PREFACE + SETTINGS + ACK
    await asyncio.gather(*(answers(way, begin + sent) for sent in SMUGGLED.values()))
    assert not [path for path in seen if path != "/x"]
    body = headers(ASK + PATH + literal(b"content-length", b"%d" % len(EVIL))) + data(EVIL, end=True)
    seen.clear()
    assert b"here" in await answers(way, begin + body)
    assert seen == ["/x"], "what is a body remains one"


@pytest.mark.external
async def test_a_client_that_floods_resets_is_disconnected_without_affecting_others(
    edge: tuple[Gateway, list[str]],
) -> None:
    way, seen = edge
    (site,) = (one for one in way.member.mesh.members if one.service == "site")
    await way.serve({("http-route", "site"): to_all("site")}, {"site": site})  # its answers may take their time
    flood = b"".join(headers(ASK + PATH, stream=at, end=True) + rst(at) for at in range(1, 20_000, 2))
    flooding = asyncio.create_task(answers(way, PREFACE + SETTINGS + ACK + flood))
    assert (await way.curl("/fine"))[0] == 200
    goaway = (await flooding).rpartition(b"\0\0\x08\x07\0\0\0\0\0")[2]
    assert goaway[4:8] == bytes((0, 0, 0, ErrorCodes.ENHANCE_YOUR_CALM))
    assert len(seen) < 1000
