"""Malformed HTTP/2 messages, and what happens to their streams."""

import pytest

from proxy.http.h2.core import INFORMATIONAL_MAX, Http2Core
from proxy.http.h2.errors import Http2Error
from proxy.http.h2.events import ResponseReceived
from proxy.http.h2.fields import FieldList
from tests.unit.proxy.http.h2.support_core import (
    ACK,
    ASK,
    SETTINGS,
    E,
    Fields,
    data,
    head,
    reset_of,
    server,
    setting,
)


def client(*, method: bytes = b"POST", end: bool = True) -> Http2Core:
    """An end that has asked on stream 1."""
    core = Http2Core(client=True, streams_max=4, stream_window=100_000, list_bytes_max=65536)
    assert core.open() == 1
    core.send_fields(1, FieldList([(b":method", method), *ASK[1:]]), end=end)
    core.receive(SETTINGS + ACK)
    core.take_output()
    return core


BAD_FIELDS: dict[str, Fields] = {
    "no method": ASK[1:],
    "no scheme": [ASK[0], *ASK[2:]],
    "no path": ASK[:3],
    "an empty path": [*ASK[:3], (b":path", b"")],
    "no authority": [*ASK[:2], ASK[3]],
    "two methods": [ASK[0], *ASK],
    "a path after a field": [*ASK[:3], (b"x", b"y"), ASK[3]],
    "a method of two words": [(b":method", b"GET /b HTTP/1.1"), *ASK[1:]],
    "an empty method": [(b":method", b""), *ASK[1:]],
    "a scheme that is a URL": [ASK[0], (b":scheme", b"http://b/?"), *ASK[2:]],
    "an empty scheme": [ASK[0], (b":scheme", b""), *ASK[2:]],
    "an empty authority": [*ASK[:2], (b":authority", b""), ASK[3]],
    "an empty host": [*ASK[:2], ASK[3], (b"host", b"")],
    "an authority with a user": [*ASK[:2], (b":authority", b"u@a"), ASK[3]],
    "an authority with a path": [*ASK[:2], (b":authority", b"a/b"), ASK[3]],
    "CONNECT without authority": [(b":method", b"CONNECT"), (b"host", b"a")],
    "a status": [*ASK, (b":status", b"200")],
    "an unknown pseudo field": [*ASK, (b":x", b"y")],
    "a protocol without CONNECT": [*ASK, (b":protocol", b"x")],
    "CONNECT with a path": [(b":method", b"CONNECT"), *ASK[1:]],
    "another host": [*ASK, (b"host", b"b")],
    "two hosts": [*ASK, (b"host", b"a"), (b"host", b"a")],
    "te": [*ASK, (b"te", b"gzip")],
    "connection": [*ASK, (b"connection", b"x")],
    "keep-alive": [*ASK, (b"keep-alive", b"x")],
    "proxy-connection": [*ASK, (b"proxy-connection", b"x")],
    "transfer-encoding": [*ASK, (b"transfer-encoding", b"chunked")],
    "upgrade": [*ASK, (b"upgrade", b"x")],
    "a capital": [*ASK, (b"X-a", b"y")],
    "an empty name": [*ASK, (b"", b"y")],
    "a space in a name": [*ASK, (b"a b", b"y")],
    "a line break in a name": [*ASK, (b"a\r\nb", b"y")],
    "a colon in a name": [*ASK, (b"a:b", b"y")],
    "a line feed in a value": [*ASK, (b"x", b"a\nb: c")],
    "a return in a value": [*ASK, (b"x", b"a\rb")],
    "a NUL in a value": [*ASK, (b"x", b"a\0b")],
    "a line break in the path": [*ASK[:3], (b":path", b"/\r\nx: y")],
    "white space before a value": [*ASK, (b"x", b" a")],
    "white space after a value": [*ASK, (b"x", b"a\t")],
    "a length with a sign": [*ASK, (b"content-length", b"+3")],
    "a length with spaces": [*ASK, (b"content-length", b"3 3")],
    "a length like a number of Python's": [*ASK, (b"content-length", b"3_0")],
    "a length that is empty": [*ASK, (b"content-length", b"")],
    "a length of very many digits": [*ASK, (b"content-length", b"1" * 5000)],
    "two lengths": [*ASK, (b"content-length", b"3"), (b"content-length", b"4")],
}


@pytest.mark.parametrize("name", BAD_FIELDS)
def test_which_requests_are_malformed(name: str) -> None:
    assert reset_of(server(), head(1, BAD_FIELDS[name])) == E.PROTOCOL_ERROR


@pytest.mark.parametrize(
    "fields",
    [
        [(b":status", b"99")], [(b":status", b"1000")], [(b":status", b"abc")], [(b":status", b"+20")],
        [(b":status", b"")], [(b":status", b"101")], [(b":status", b"099")], [(b":status", b"000")], [(b"x", b"y")],
        [(b":status", b"200"), (b":status", b"200")], [(b"x", b"y"), (b":status", b"200")],
        [(b":status", b"200"), (b":path", b"/")], [(b":status", b"200"), (b"connection", b"close")],
        [(b":status", b"200"), (b"content-length", b"x")],
    ],
)  # fmt: skip
def test_which_responses_are_malformed(fields: Fields) -> None:
    assert reset_of(client(), head(1, fields)) == E.PROTOCOL_ERROR


@pytest.mark.parametrize(
    "frames",
    [
        head(3, [(b":status", b"200")]),  # to nothing
        head(2, ASK),  # a server that asks
        head(1, [(b":status", b"103")]) * (INFORMATIONAL_MAX + 1),
        setting(2, 1),
    ],
)
def test_what_a_server_must_not_send(frames: bytes) -> None:
    with pytest.raises(Http2Error):
        client().receive(frames)


@pytest.mark.parametrize(
    "frames",
    [
        data(1, b"x"),  # before the response
        head(1, [(b":status", b"100")], end=True),
        head(1, [(b":status", b"200")]) + head(1, [(b":status", b"100")]),
        head(1, [(b":status", b"200"), (b"content-length", b"5")], end=True),
        head(1, [(b":status", b"304"), (b"content-length", b"5")]) + data(1, b"hello"),
    ],
)
def test_responses_that_a_server_must_not_send(frames: bytes) -> None:
    assert reset_of(client(), frames) == E.PROTOCOL_ERROR


def test_a_bodyless_response_may_have_a_content_length() -> None:
    length = (b"content-length", b"5")
    for method, status in ((b"HEAD", b"200"), (b"GET", b"304")):
        for ending in (True, False):
            core = client(method=method)
            events = core.receive(head(1, [(b":status", status), length], end=ending))
            if not ending:
                events += core.receive(data(1, end=True))
            assert isinstance(events[0], ResponseReceived)
            assert core.sendable_bytes(1) == -1
    assert reset_of(client(method=b"HEAD"), head(1, [(b":status", b"200"), length]) + data(1, b"h"))


def test_a_grpc_message_may_start_or_end_with_a_space() -> None:
    fields = [(b":status", b"200"), (b"grpc-status", b"5"), (b"grpc-message", b" no such id: ")]
    response, *_ = client().receive(head(1, fields, end=True))
    assert isinstance(response, ResponseReceived)
    assert response.message.fields[-1] == (b"grpc-message", b"%20no%20such%20id:%20")
