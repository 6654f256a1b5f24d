"""Known request smuggling forms against the filter, with an app behind it that counts the requests it saw.

Ambiguous requests are rejected or normalized. Sources: RFC 9112, section 11.2; PortSwigger's "HTTP Desync Attacks"
and "HTTP/1 must die" series; llhttp's and gunicorn's advisories.
"""

import re

import pytest

from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from tests.support.http.filter import Answer, App, Seen, policy_of, rig, simple
from tests.support.http.smuggled_requests import REFUSED
from tests.support.http.smuggling import CHUNKED, EVIL, POLICY, POST, is_harmless, is_refused


@pytest.mark.parametrize("pieces", [0, 1])
@pytest.mark.parametrize("name", REFUSED)
async def test_ambiguous_request_is_rejected(name: str, pieces: int) -> None:
    await is_refused(REFUSED[name], pieces)


HARMLESS = {
    # (what is sent, targets and bodies that the app may see)
    "body that looks like a request": (POST + b"Content-Length: 31\r\n\r\n" + EVIL, [("/", EVIL)]),
    "chunk that looks like a request": (CHUNKED + b"1f\r\n" + EVIL + b"\r\n0\r\n\r\n", [("/", EVIL)]),
    "target with high byte": (b"GET /\x80evil HTTP/1.1\r\nHost: a\r\n\r\n", []),
    "TE in capitals": (POST + b"Transfer-Encoding: CHUNKED\r\n\r\n1\r\nx\r\n0\r\n\r\n", [("/", b"x")]),
    "TE with spaces": (POST + b"Transfer-Encoding:  chunked \r\n\r\n1\r\nx\r\n0\r\n\r\n", [("/", b"x")]),
    "chunk size with zeros": (CHUNKED + b"0001\r\nx\r\n000\r\n\r\n", [("/", b"x")]),
    "chunk extension": (CHUNKED + b'1;a=b;c="d"\r\nx\r\n0\r\n\r\n', [("/", b"x")]),
    "TE underscore": (
        POST + b"Transfer_Encoding: chunked\r\nContent-Length: 1\r\n\r\nx",
        [("/", b"x")],
    ),
    "body on a GET": (b"GET / HTTP/1.1\r\nHost: a\r\nContent-Length: 31\r\n\r\n" + EVIL, [("/", EVIL)]),
    "body on a HEAD": (b"HEAD / HTTP/1.1\r\nHost: a\r\nContent-Length: 31\r\n\r\n" + EVIL, [("/", EVIL)]),
    "empty line first": (b"\r\nGET / HTTP/1.1\r\nHost: a\r\n\r\n", [("/", b"")]),
    "method of one's own": (b"BREW / HTTP/1.1\r\nHost: a\r\nContent-Length: 31\r\n\r\n" + EVIL, [("/", EVIL)]),
    "method of one's own for what is denied": (b"BREW /evil HTTP/1.1\r\nHost: a\r\n\r\n", []),
    "CL.CL the same": (POST + b"Content-Length: 31\r\nContent-Length: 31\r\n\r\n" + EVIL, [("/", EVIL)]),
    "CL list of the same": (POST + b"Content-Length: 31, 31\r\n\r\n" + EVIL, [("/", EVIL)]),
    "CONNECT that no permission names": (b"CONNECT evil:80 HTTP/1.1\r\nHost: evil:80\r\n\r\n" + EVIL, []),
    "double space": (b"GET /  HTTP/1.1\r\nHost: a\r\n\r\n", [("/", b"")]),
    "absolute target": (b"GET http://a/x?y HTTP/1.1\r\nHost: a\r\n\r\n", [("/x?y", b"")]),
    "absolute target without path": (b"GET http://a HTTP/1.1\r\nHost: a\r\n\r\n", [("/", b"")]),
    "CL with zeros": (POST + b"Content-Length: 0001\r\n\r\nx", [("/", b"x")]),
    "Connection: close": (b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n" + EVIL, [("/", b"")]),
    "Connection names Content-Length": (
        POST + b"Connection: content-length\r\nContent-Length: 31\r\n\r\n" + EVIL,
        [("/", EVIL)],
    ),
    "Connection names Host": (b"GET / HTTP/1.1\r\nHost: a\r\nConnection: host\r\n\r\n", [("/", b"")]),
    "absolute target of another host": (b"GET http://a/ HTTP/1.1\r\nHost: b\r\n\r\n", [("/", b"")]),
    "absolute target to evil": (b"GET http://a/evil HTTP/1.1\r\nHost: a\r\n\r\n", []),
    "upgrade with a body": (
        POST + b"Connection: upgrade\r\nUpgrade: websocket\r\nContent-Length: 31\r\n\r\n" + EVIL,
        [("/", EVIL)],
    ),
    "pipelined after an upgrade": (
        b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n" + EVIL,
        [("/", b"")],
    ),
    "pipelined": (
        b"GET / HTTP/1.1\r\nHost: a\r\n\r\n" + EVIL + POST + b"Content-Length: 0\r\n\r\n",
        [("/", b""), ("/", b"")],
    ),
}


@pytest.mark.parametrize("pieces", [0, 1])
@pytest.mark.parametrize("name", HARMLESS)
async def test_harmless_request_is_forwarded_unambiguously(name: str, pieces: int) -> None:
    await is_harmless(*HARMLESS[name], pieces)


def splitting(value: bytes) -> Answer:
    async def answer(app: App, seen: Seen, reader: object, writer: object) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nX: " + value + b"\r\nContent-Length: 0\r\n\r\n")  # type: ignore[attr-defined]

    return answer


@pytest.mark.parametrize("value", [b"a\nSet-Cookie: b", b"a\rb", b"a\x00b"])
async def test_an_app_cannot_split_responses(value: bytes) -> None:
    async with rig(App(answer=splitting(value))) as r:
        answer = await r.exchange(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        assert answer.startswith(b"HTTP/1.1 502 ")
        assert b"Set-Cookie" not in answer


async def test_hop_by_hop_headers_cannot_bypass_a_permission() -> None:
    """``Connection: x-role`` takes the field away from app and permission alike."""
    needs_role = policy_of(
        Intention(
            source_name="web",
            destination_name="db",
            permissions=(Permission("allow", HTTPMatch(header=(HeaderMatch(name="x-role", exact="admin"),))),),
        )
    )
    async with rig(App(answer=simple()), policy=needs_role) as r:
        answer = await r.exchange(
            b"GET / HTTP/1.1\r\nHost: a\r\nX-Role: admin\r\nConnection: X-Role\r\n\r\n"
            b"GET / HTTP/1.1\r\nHost: a\r\nX-Role: admin \t\r\n\r\n"
        )
        assert re.findall(rb"HTTP/1\.1 (\d+) ", answer) == [b"403", b"200"]
        assert r.app.seen[0].header("x-role") == ["admin"]


async def test_lookalikes_of_framing_headers_do_not_reach_the_app() -> None:
    """To CGI-like servers ``Transfer_Encoding`` may be ``Transfer-Encoding``: they would read another body."""
    names = ("Transfer_Encoding: chunked", "content_length: 31", "TRANSFER_encoding: identity")
    async with rig(policy=POLICY) as r:
        head = "POST / HTTP/1.1\r\nHost: a\r\n" + "".join(f"{name}\r\n" for name in names) + "X_Other: 1\r\n"
        data = await r.exchange(head.encode() + b"Content-Length: 5\r\n\r\n0\r\n\r\n")
        assert data.startswith(b"HTTP/1.1 200 ")
        (seen,) = r.app.seen
        assert (seen.body, seen.header("x_other")) == (b"0\r\n\r\n", ["1"])
        assert [name for name, _ in seen.headers if "_" in name] == ["X_Other"]


@pytest.mark.parametrize("decided", [True, False])
async def test_a_trailer_cannot_carry_a_header_past_a_permission(decided: bool) -> None:
    """Some apps merge trailers into the headers; what permissions decided on must stay what the app sees."""
    no_debug = policy_of(
        Intention(
            source_name="web",
            destination_name="db",
            permissions=(
                Permission("deny", HTTPMatch(header=(HeaderMatch(name="x-debug", present=True),))),
                Permission("allow", HTTPMatch()),
            ),
        )
    )
    async with rig(policy=no_debug if decided else policy_of(default=True)) as r:
        answer = await r.exchange(CHUNKED + b"1\r\nx\r\n0\r\nX-Debug: 1\r\n\r\n")
        assert answer.startswith(b"HTTP/1.1 200 ")
        assert [v for n, v in r.app.seen[0].headers if n.lower() == "trailer:x-debug"] == ([] if decided else ["1"])
