"""HTTP/2 responses: conversion between field lists and the heads that filters see, and local replies for gRPC.

Sources: RFC 9113, section 8; gRPC over HTTP/2 for the status mapping.
"""

from typing import Final

from proxy.http.h2.fields import FieldList, Pair
from proxy.message.head import ResponseHead
from proxy.message.headers import Field, Headers, headers_of
from proxy.message.local_reply import LocalReply

_GRPC: Final = b"application/grpc"
_GRPC_STATUS: Final = {400: 13, 401: 16, 403: 7, 429: 8, 502: 14, 503: 14, 504: 4, 500: 13}
"""HTTP status of a local reply -> gRPC status: INTERNAL, UNAUTHENTICATED, PERMISSION_DENIED, RESOURCE_EXHAUSTED,
UNAVAILABLE, DEADLINE_EXCEEDED."""
_GRPC_CONTENT: Final = headers_of([(b"content-type", _GRPC)])
_OK: Final[Pair] = (b":status", b"200")


def status_field(status: int) -> Pair:
    """Return the ``:status`` field."""
    return _OK if status == 200 else (b":status", b"%d" % status)


def response_head(status: int, message: FieldList) -> ResponseHead:
    """Return the head of a well-formed response, whose first field is ``:status``."""
    return ResponseHead(status, Headers(message.fields[1:]))


def response_fields(head: ResponseHead) -> FieldList:
    """Return a response's head as a field list."""
    return FieldList([status_field(head.status), *head.headers.fields()])


def grpc_status_of(status: int) -> bytes:
    """Return the gRPC status for a local reply with this HTTP status; empty when there is none."""
    return b"%d" % _GRPC_STATUS[status] if status in _GRPC_STATUS else b""


def grpc_error_trailers(status: int, error: str) -> list[Field]:
    """Return the trailers with which the proxy ends a gRPC call, with the gRPC equivalent of an HTTP status."""
    message = "".join(c if " " <= c <= "~" and c != "%" else _escaped(c) for c in error)
    return [(b"grpc-status", grpc_status_of(status) or b"2"), (b"grpc-message", message.encode())]


def _escaped(character: str) -> str:
    return "".join(f"%{byte:02X}" for byte in character.encode())


def local_response(reply: LocalReply, *, grpc: bool) -> tuple[ResponseHead, bytes]:
    """Return the head, without a length, and the body of a local reply. A gRPC client gets a gRPC status instead."""
    if grpc and reply.status in _GRPC_STATUS:
        trailers = headers_of(grpc_error_trailers(reply.status, reply.message))
        return ResponseHead(200, _GRPC_CONTENT.plus(reply.headers).plus(trailers)), b""
    headers, body = reply.content()
    return ResponseHead(reply.status, headers), body
