"""Heads of HTTP/2 messages: conversion between field lists and the heads that filters see.

Sources: RFC 9113, section 8; gRPC over HTTP/2 for the status mapping.
"""

from __future__ import annotations

import re
from typing import Any, Final

from proxy.http.errors import BadRequest
from proxy.http.h2.fields import FieldList
from proxy.message.head import CLIENT_CERT, NOT_WITH_UNDERSCORES, RequestHead, RequestView, ResponseHead
from proxy.message.headers import NO_HEADERS, Field, Headers, headers_of
from proxy.message.local_reply import LocalReply

_GRPC: Final = b"application/grpc"
_GRPC_STATUS: Final = {400: 13, 401: 16, 403: 7, 429: 8, 502: 14, 503: 14, 504: 4, 500: 13}
"""HTTP status of a local reply -> gRPC status: INTERNAL, UNAUTHENTICATED, PERMISSION_DENIED, RESOURCE_EXHAUSTED,
UNAVAILABLE, DEADLINE_EXCEEDED."""
_GRPC_CONTENT: Final = headers_of([(b"content-type", _GRPC)])
_TARGET: Final = re.compile(rb"/[\x21\x22\x24-\x7e]*")
_DROP: Final = frozenset((b"keep-alive", b"proxy-connection", b"http2-settings", b"upgrade", b"connection"))
_PLAIN: Final = 0
_TYPE: Final = 1
_LENGTH: Final = 2
_CODING: Final = 3
"""Kinds up to this one are passed on."""
_STATUS: Final = 4
_DROPPED: Final = 5
_HOST: Final = 6
_METHOD: Final = 7
_PATH: Final = 8
_AUTHORITY: Final = 9
_SCHEME: Final = 10
_OTHER: Final = 11
"""An unknown pseudo-header field."""
_KINDS: Final[dict[bytes, int]] = {
    b"content-type": _TYPE, b"content-length": _LENGTH, b"transfer-encoding": _CODING, b":status": _STATUS,
    b"host": _HOST, b":method": _METHOD, b":path": _PATH, b":authority": _AUTHORITY, b":scheme": _SCHEME,
}  # fmt: skip
"""Kinds of fields by name: the known ones, and a bounded cache of others."""
_KINDS_MAX: Final = 4096
_KIND_BYTES_MAX: Final = 64


class Http2Request(RequestHead):
    """A request's head. Equal requests of a connection share one, so it must not be modified."""

    def __init__(self) -> None:
        super().__init__(b"", b"", NO_HEADERS)
        self.is_shared = False
        """Whether equal requests use this object again, as gRPC calls do."""
        self._sent: FieldList | None = None
        """The last result of :meth:`field_list`; what it was made of follows."""
        self._sent_headers = NO_HEADERS
        self._sent_target = self._sent_scheme = b""

    def field_list(self, edited: RequestView, scheme: bytes) -> FieldList:
        """Return the field list to forward, after the filters have ``edited`` the request."""
        target, headers, known = edited.target, edited.headers, self._sent
        unchanged = headers is self._sent_headers and target == self._sent_target and scheme == self._sent_scheme
        if known is not None and unchanged:
            return known
        made = request_fields(edited, scheme)
        if self.is_shared:
            made.is_shared = True
            self._sent, self._sent_headers, self._sent_target, self._sent_scheme = made, headers, target, scheme
        return made


def request_fields(request: RequestView, scheme: bytes) -> FieldList:
    """Return a request as a field list, with its ``Host`` as ``:authority``."""
    out: list[Any] = [(b":method", request.method), (b":scheme", scheme), (b":path", request.target)]
    fields: list[Any] = request.headers.fields()  # typed as tuples, the compiled loop would copy each of them
    authority = b""
    for field in fields:
        name: bytes = field[0]
        if name == b"host":
            authority = field[1]
        else:
            out.append(field)
    if authority:
        out.insert(2, (b":authority", authority))
    return FieldList(out)


def response_head(status: int, message: FieldList) -> ResponseHead:
    """Return the head of a well-formed response, whose first field is ``:status``."""
    return ResponseHead(status, Headers(message.fields[1:]))


def response_fields(head: ResponseHead) -> FieldList:
    """Return a response's head as a field list."""
    return FieldList([(b":status", b"%d" % head.status), *head.headers.fields()])


def read_request(message: FieldList) -> Http2Request:
    """Sort the fields of a well-formed request (:mod:`proxy.http.h2.fields`). Raises :class:`BadRequest`."""
    head = Http2Request()
    received: list[Any] = message.fields  # typed as tuples, the compiled loop would copy each of them
    fields: list[Any] = []  # as received: never-indexed fields have a type of their own
    host = b""
    lengths = 0
    for field in received:
        name: bytes = field[0]
        value: bytes = field[1]
        kind = _kind_of(name)
        if kind <= _CODING:
            if kind == _TYPE:
                head.grpc = _is_grpc(value)
            elif kind == _LENGTH:
                lengths += 1
            elif kind == _CODING:
                raise BadRequest(400, "Transfer-Encoding has no place in HTTP/2")
            fields.append(field)
        elif kind == _METHOD:
            head.method = value
        elif kind == _PATH:
            head.target = value
        elif kind == _AUTHORITY:
            head.authority = value
        elif kind == _SCHEME:
            head.scheme = value
        elif kind == _HOST:
            host = value
        elif kind != _DROPPED:
            raise BadRequest(400, "an extended CONNECT is not served here")
    head.authority = head.authority or host
    if head.authority:
        fields.insert(0, (b"host", head.authority))
    head.headers = Headers(fields)
    head.is_shared = message.is_shared
    if lengths > 1:
        raise BadRequest(400, "several Content-Length headers")
    if head.method == b"CONNECT":
        raise BadRequest(405, "CONNECT is not served here")
    if not _TARGET.fullmatch(head.target) and not (head.target == b"*" and head.method == b"OPTIONS"):
        raise BadRequest(400, "the request's path is malformed")
    return head


def _is_grpc(content_type: bytes) -> bool:
    """Whether a message of this type is gRPC. ``application/grpc-web`` is another protocol, with its own status."""
    return content_type.startswith(_GRPC) and content_type[len(_GRPC) : len(_GRPC) + 1] in (b"", b"+", b";", b" ")


def forwarded(message: FieldList, *, response: bool) -> FieldList:
    """Return the fields of a response, or trailers, that are sent on."""
    if message.forwards_all:
        return message
    if message.forwarded is not None:
        return message.forwarded
    received: list[Any] = message.fields  # as above
    kept: list[Any] = []
    for field in received:
        name: bytes = field[0]
        kind = _kind_of(name)
        if kind <= _CODING or (response and kind == _STATUS):
            kept.append(field)
    if len(kept) == len(received):
        message.forwards_all = True
        return message
    made = FieldList(kept)
    made.is_shared = message.is_shared
    message.forwarded = made
    return made


def _kind_of(name: bytes) -> int:
    """Return the kind of a field by its name."""
    kind = _KINDS.get(name, -1)
    if kind < 0:
        if name.startswith(b":"):
            kind = _OTHER
        else:
            kind = _DROPPED if name in _DROP or _forges(name) else _PLAIN
        if len(_KINDS) < _KINDS_MAX and len(name) <= _KIND_BYTES_MAX:
            _KINDS[name] = kind
    return kind


def _forges(name: bytes) -> bool:
    """Whether a field could forge the caller's identity or, behind a gateway to CGI-like apps, a message's
    framing."""
    return name == CLIENT_CERT or (b"_" in name and name.replace(b"_", b"-") in NOT_WITH_UNDERSCORES)


def grpc_status_of(status: int) -> bytes:
    """Return the gRPC status for a local reply with this HTTP status; empty when there is none."""
    return b"%d" % _GRPC_STATUS[status] if status in _GRPC_STATUS else b""


def grpc_ending(status: int, error: str) -> list[Field]:
    """Return the trailers that end a gRPC call in place of the app, as with this HTTP status."""
    message = "".join(c if " " <= c <= "~" and c != "%" else _escaped(c) for c in error)
    return [(b"grpc-status", grpc_status_of(status) or b"2"), (b"grpc-message", message.encode())]


def _escaped(character: str) -> str:
    return "".join(f"%{byte:02X}" for byte in character.encode())


def local_response(reply: LocalReply, *, grpc: bool) -> tuple[ResponseHead, bytes]:
    """Return the head, without a length, and the body of a local reply. A gRPC client gets a gRPC status instead."""
    if grpc and reply.status in _GRPC_STATUS:
        ending = headers_of(grpc_ending(reply.status, reply.message))
        return ResponseHead(200, _GRPC_CONTENT.plus(reply.headers).plus(ending)), b""
    headers, body = reply.content()
    return ResponseHead(reply.status, headers), body
