"""Which headers of an HTTP/2 header list reach the filters and the peer."""

import pytest

from proxy.http.h2 import request
from proxy.http.h2.errors import StreamError
from proxy.http.h2.fields import FieldList

Fields = list[tuple[bytes, bytes]]
ASK: Fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/a")]
OK = (b":status", b"200")
DROPPED: Fields = [
    (b"http2-settings", b"x"), (b"x-forwarded-client-cert", b"Hash=1"), (b"x_forwarded_client_cert", b"Hash=1"),
    (b"x-forwarded_client-cert", b"Hash=1"), (b"content_length", b"3"), (b"transfer_encoding", b"chunked"),
]  # fmt: skip
OWN: Fields = [(b"content-type", b"x"), (b"x-app_1", b"v")]


def read_request(fields: Fields) -> request.Http2Request:
    return request.read_request(FieldList(fields))


def test_headers_that_could_forge_identity_or_framing_are_dropped() -> None:
    assert read_request([*ASK, *DROPPED, *OWN]).headers.fields() == [(b"host", b"a"), *OWN]
    response, trailers = FieldList([OK, *DROPPED, *OWN]), FieldList([*DROPPED, *OWN])
    response.check_response()
    trailers.check_trailers()
    assert response.forwarded.fields == [OK, *OWN]
    assert trailers.forwarded.fields == OWN


@pytest.mark.parametrize(
    "name", [b"connection", b"keep-alive", b"proxy-connection", b"upgrade", b"transfer-encoding", b"te", b":other"]
)
def test_forbidden_headers_make_any_message_malformed(name: bytes) -> None:
    with pytest.raises(StreamError):
        read_request([*ASK, (name, b"x")])
    with pytest.raises(StreamError):
        FieldList([OK, (name, b"x")]).check_response()
    with pytest.raises(StreamError):
        FieldList([(name, b"x")]).check_trailers()


def test_host_is_used_when_authority_is_missing() -> None:
    head = read_request([*ASK[:2], ASK[3], *OWN, (b"host", b"a")])
    assert (head.authority, head.headers.fields()) == (b"a", [(b"host", b"a"), *OWN])


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ([(b":method", b"CONNECT"), *ASK[1:], (b":protocol", b"websocket")], 400),
        ([(b":method", b"CONNECT"), ASK[2]], 405),
        ([*ASK, (b"content-length", b"1"), (b"content-length", b"1")], 400),
        *[([*ASK[:3], (b":path", path)], 400) for path in (b"a", b"*", b"/a b", b"/a#b", b"/\x7f")],
    ],
)
def test_well_formed_requests_that_are_not_served(fields: Fields, status: int) -> None:
    rejection = read_request(fields).rejection
    assert rejection is not None
    assert rejection.reply().status == status


def test_header_value_lookup() -> None:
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
