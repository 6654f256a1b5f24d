"""What of a field list is decided on and passed on, be the names seen for the first time or not."""

from __future__ import annotations

import pytest

from proxy.http.errors import BadRequest
from proxy.http.h2 import head
from proxy.http.h2.fields import FieldList
from proxy.http.h2.head import Http2Request, forwarded

Fields = list[tuple[bytes, bytes]]
ASK: Fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/a")]
NOT_PASSED_ON: Fields = [
    (b"keep-alive", b"1"), (b"proxy-connection", b"x"), (b"http2-settings", b"x"), (b"upgrade", b"h2c"),
    (b"connection", b"close"), (b"x-forwarded-client-cert", b"Hash=1"), (b"x_forwarded_client_cert", b"Hash=1"),
    (b"x-forwarded_client-cert", b"Hash=1"), (b"content_length", b"3"), (b"transfer_encoding", b"chunked"),
]  # fmt: skip


def read_request(fields: Fields) -> Http2Request:
    return head.read_request(FieldList(fields))


def passed_on(fields: Fields, *, response: bool) -> Fields:
    return forwarded(FieldList(fields), response=response).fields


def own(size: int) -> Fields:
    """Fields of the app's own, with names that differ."""
    return [(b"x-app_%d" % n, b"v") for n in range(size)]


@pytest.mark.parametrize("time", ["first", "second"])
def test_what_is_not_passed_on(time: str) -> None:
    mine = own(3)
    assert read_request([*ASK, *NOT_PASSED_ON, *mine]).headers.fields()[1:] == mine
    assert read_request([*ASK[:2], ASK[3], (b"host", b"a"), *mine]).authority == b"a"
    answer = [(b":status", b"200"), (b"content-type", b"x"), *NOT_PASSED_ON, *mine]
    assert passed_on(answer, response=True) == [*answer[:2], *mine]
    assert passed_on(answer, response=False) == [answer[1], *mine]


def test_names_beyond_all_that_are_remembered_are_taken_alike() -> None:
    many = own(2 * head._KINDS_MAX)
    assert read_request([*ASK, *many]).headers.fields()[1:] == many
    assert len(head._KINDS) <= head._KINDS_MAX
    long = (b"x_" + b"l" * 100, b"v")
    assert read_request([*ASK, long, *NOT_PASSED_ON]).headers.fields()[1:] == [long]
    assert long[0] not in head._KINDS
    with pytest.raises(BadRequest):
        read_request([*ASK, (b":protocol", b"websocket")])
    assert passed_on([(b":status", b"200"), *NOT_PASSED_ON, *many], response=True)[1:] == many


def test_the_value_of_a_field() -> None:
    fields = FieldList([(b"a", b"1"), (b"b", b"2"), (b"b", b"3")])
    assert fields.value(b"b") == b"2"
    assert fields.value(b"c") == b""


def test_grpc_web_is_not_grpc() -> None:
    """It has its own framing, and its status stands in the body."""
    for content_type, is_grpc in (
        (b"application/grpc", True), (b"application/grpc+proto", True), (b"application/grpc; charset=utf-8", True),
        (b"application/grpc-web", False), (b"application/grpc-web+proto", False), (b"application/json", False),
    ):  # fmt: skip
        assert read_request([*ASK, (b"content-type", content_type)]).grpc is is_grpc
