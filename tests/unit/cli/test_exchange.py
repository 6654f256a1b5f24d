"""The framing of the API client's requests and responses."""

import io
import socket
from contextlib import suppress
from types import SimpleNamespace

import pytest

from node.api.client import exchange
from node.api.client.address import AgentAddress
from node.api.client.errors import ApiError
from node.api.client.exchange import ResponseStream, send_request
from node.api.client.response import Response
from proxy.http_client.agent_messages import HttpError
from raftstate.user_errors import UsageError
from tests.support.mutations import mutations

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"


def receive(data):
    client, server = socket.socketpair()
    with client:
        with server:
            server.sendall(data)
        response = ResponseStream(client)
        return response, response.read()


def sent(*request):
    client, server = socket.socketpair()
    with client, server:
        send_request(client, *request)
        return server.recv(4096)


@pytest.mark.parametrize("read_bytes", [1, 4096])
@pytest.mark.parametrize(
    "data",
    [
        OK + b"Content-Length: 4\r\n\r\nbody",
        OK + b"\r\nbody",
        OK + b"Content-Length: 4\r\n\r\nbodyHTTP/1.1 408 Timeout\r\n\r\nlate",
        CHUNKED + b"1\r\nb\r\n3\r\nody\r\n0\r\nTrailer: x\r\n\r\n",
        b"HTTP/1.1 100 Continue\r\n\r\n" + OK + b"Content-Length: 4\r\n\r\nbody",
    ],
)
def test_every_framing_gives_the_body(data, read_bytes, monkeypatch):
    monkeypatch.setattr(exchange, "READ_BYTES", read_bytes)
    response, body = receive(data)
    assert (response.status, body) == (200, b"body")


@pytest.mark.parametrize(
    "data", [b"", OK, b"SSH-2.0-OpenSSH\r\n", OK + b"Content-Length: 5\r\n\r\nbody", CHUNKED + b"4\r\nbody\r\n"]
)
def test_an_incomplete_response_is_an_error(data):
    with pytest.raises(HttpError):
        receive(data)


def test_headers_have_any_case_and_may_repeat():
    response, _ = receive(OK + b"x-note: a\r\nX-NOTE: b\r\n\r\n")
    assert response.headers["X-Note"] == "a"
    assert response.headers.get_all("X-Note") == ["a", "b"]


def test_headers_are_bounded(monkeypatch):
    monkeypatch.setattr(exchange, "HEAD_BYTES_MAX", 100)
    with pytest.raises(HttpError, match="too large"):
        receive(OK + b"Name: value\r\n" * 20)


def test_a_write_without_a_body_has_a_length():
    assert sent("PUT", "/a", {}, None) == b"PUT /a HTTP/1.1\r\nContent-Length: 0\r\n\r\n"


def test_an_empty_block_does_not_end_an_upload():
    assert sent("PUT", "/a", {}, iter([b"a", b"", b"b"])).endswith(b"\r\n\r\n1\r\na\r\n1\r\nb\r\n0\r\n\r\n")


@pytest.mark.parametrize(("target", "value"), [("/a b", ""), ("/a\n", ""), ("/a", "x\r\nOther: y")])
def test_text_cannot_add_lines_to_a_request(target, value):
    with pytest.raises(HttpError):
        sent("GET", target, {"Name": value}, None)


@pytest.mark.parametrize(
    ("address", "authority"),
    [
        ("agent", "agent:8500"),
        ("http://agent", "agent"),
        ("https://agent:80", "agent:80"),
        ("::1", "[::1]:8500"),
        ("https://bücher.example", "xn--bcher-kva.example"),
        ("unix:///run/agent", "localhost"),
    ],
)
def test_the_host_header(address, authority):
    assert AgentAddress.parse(address).authority == authority


def outcome_of(text, read_bytes):
    data = io.BytesIO(text.encode("latin-1"))
    try:
        response = ResponseStream(SimpleNamespace(recv=lambda size: data.read(read_bytes)))
        return Response(response.status, response.headers, response.read())
    except HttpError:
        return None


def test_a_damaged_response_has_one_outcome_however_it_arrives():
    samples = [OK + b"Content-Length: 3\r\n\r\n[1]", CHUNKED + b"3\r\n[1]\r\n0\r\nA: b\r\n\r\n", OK + b"\r\n[1]"]
    pieces = [*"\r\n:; 019f-[\0\xff", "\r\n", "HTTP/1.1 100 \r\n\r\n", "Connection: upgrade\r\nUpgrade: a\r\n"]
    parsed = 0
    for text in mutations([sample.decode() for sample in samples], pieces, 4000):
        response = outcome_of(text, 1 << 20)
        assert response == outcome_of(text, 7), text[:200]
        if response is not None:
            parsed += 1
            with suppress(ApiError):
                response.json()
    assert 400 < parsed < 3600, "both outcomes are covered"


def test_a_damaged_address_is_parsed_or_rejected():
    samples = ["https://a.example:8501/eu/v1/kv/a", "http://[::1]:8500/v1/kv/a", ":8500", "unix:///run/v1/kv/a"]
    secure = AgentAddress.parse("https://agent")
    for text in mutations(samples, [*":/[]@%?#. 09é℀\n\0", "://"], 2000):
        with suppress(UsageError):
            assert AgentAddress.parse(text).url
        assert (secure.redirected("/v1/kv/a", text) or secure).scheme == "https"
