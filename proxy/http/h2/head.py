"""Heads of HTTP/2 messages: what is decided on, what is sent on, and local replies.

Sources: RFC 9113, section 8; gRPC over HTTP/2 for the status mapping.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

from proxy.authz import Request
from proxy.authz.jwt_locations import HeadEdit
from proxy.http.errors import BadRequest
from proxy.http.h1.head import FORWARDED_CERT, IDEMPOTENT, METHOD_NAMES, NOT_BY_UNDERSCORE, Field
from proxy.http.h2.fields import FieldList
from proxy.http.replies import challenge

_GRPC: Final = b"application/grpc"
_GRPC_STATUS: Final = {400: 13, 401: 16, 403: 7, 429: 8, 502: 14, 503: 14, 504: 4, 500: 13}
"""HTTP status of a local reply -> gRPC status: INTERNAL, UNAUTHENTICATED, PERMISSION_DENIED, RESOURCE_EXHAUSTED,
UNAVAILABLE, DEADLINE_EXCEEDED."""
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


class RequestHead:
    """The head of a request, checked and sorted. Equal requests of a connection share one: it must not be changed."""

    __slots__ = (
        "_method_name", "_request", "_sent", "_sent_edit", "_sent_identity", "_sent_target", "authority", "fields",
        "grpc", "is_shared", "method", "scheme", "target",
    )  # fmt: skip

    def __init__(self) -> None:
        self.method = self.target = self.authority = b""
        self.scheme = b"http"
        self.fields: list[Field] = []
        """All but the pseudo-header fields and ``host``."""
        self.grpc = False
        self.is_shared = False
        """Whether equal requests use this object again."""
        self._method_name = ""
        self._request: Request | None = None
        self._sent: FieldList | None = None
        self._sent_target = self._sent_identity = b""
        self._sent_edit: HeadEdit | None = None

    @property
    def idempotent(self) -> bool:
        """Whether repeating the request has the same effect as sending it once (RFC 9110, section 9.2.2)."""
        return self.method in IDEMPOTENT

    @property
    def method_name(self) -> str:
        """The method as text."""
        if not self._method_name:
            self._method_name = METHOD_NAMES.get(self.method) or self.method.decode("latin-1")
        return self._method_name

    def all_fields(self) -> list[Field]:
        """Return the fields as in HTTP/1.1, with the authority as ``host``."""
        return [(b"host", self.authority), *self.fields] if self.authority else self.fields

    def request(self) -> Request:
        """Return the request as permissions see it."""
        if self._request is None:
            self._request = Request(self.method_name, self.target.decode("latin-1"), self.all_fields())
            self._request.is_shared = self.is_shared
        return self._request

    def sent(self, target: bytes, identity: bytes, edit: HeadEdit | None = None) -> FieldList:
        """Return the field list to send on, with this target and, as ``x-forwarded-client-cert``, this identity.

        ``edit``: what else is changed.
        """
        known = self._sent
        if (
            known is not None
            and target == self._sent_target
            and identity == self._sent_identity
            and edit is self._sent_edit
        ):
            return known
        if edit is None:
            made = self.with_fields(target, self.fields)
        else:
            made = self.with_fields(edit.target(target), edit.fields(self.fields))
        if identity:
            made.fields.append((FORWARDED_CERT, identity))
        if self.is_shared:
            made.is_shared = True
            self._sent, self._sent_target, self._sent_identity, self._sent_edit = made, target, identity, edit
        return made

    def with_fields(self, target: bytes, fields: list[Field]) -> FieldList:
        """Return the field list of this request with another target and other fields."""
        out: list[Any] = [(b":method", self.method), (b":scheme", self.scheme)]
        if self.authority:
            out.append((b":authority", self.authority))
        out.append((b":path", target))
        out += fields
        return FieldList(out)


def fields_to(host: bytes, secure: bool, sent: list[Field]) -> FieldList:
    """Return the fields of a request with another authority, unless ``host`` is empty, and the scheme of TLS if that
    is spoken."""
    made: list[Any] = []
    given: list[Any] = sent  # typed as tuples, the compiled loop would copy each of them
    for field in given:
        if field[0] == b":authority" and host:
            made.append((b":authority", host))
        elif field[0] == b":scheme" and secure:
            made.append((b":scheme", b"https"))
        else:
            made.append(field)
    return FieldList(made)


def edited(head: RequestHead, target: bytes, fields: list[Field]) -> RequestHead:
    """Return the head of the same request with another target and other fields."""
    made = RequestHead()
    made.method, made.target, made.authority = head.method, target, head.authority
    made.scheme, made.grpc, made.is_shared = head.scheme, head.grpc, head.is_shared
    made.fields = fields
    return made


NO_REQUEST: Final = RequestHead()
"""Stands for the head of a request that was refused before it was read."""


def read_request(message: FieldList) -> RequestHead:
    """Sort the fields of a well-formed request (:mod:`proxy.http.h2.fields`). Raises :class:`BadRequest`."""
    head = RequestHead()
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
    head.fields = fields
    head.authority = head.authority or host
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
    return name == FORWARDED_CERT or (b"_" in name and name.replace(b"_", b"-") in NOT_BY_UNDERSCORE)


def grpc_status_of(status: int) -> bytes:
    """Return the gRPC status for a local reply with this HTTP status; empty when there is none."""
    return b"%d" % _GRPC_STATUS[status] if status in _GRPC_STATUS else b""


def grpc_ending(status: int, error: str) -> list[Field]:
    """Return the trailers that end a gRPC call in place of the app, as with this HTTP status."""
    message = "".join(c if " " <= c <= "~" and c != "%" else _escaped(c) for c in error)
    return [(b"grpc-status", grpc_status_of(status) or b"2"), (b"grpc-message", message.encode())]


def _escaped(character: str) -> str:
    return "".join(f"%{byte:02X}" for byte in character.encode())


def local_reply(
    status: int, error: str, *, grpc: bool, room: int, head: bool, retry_after_s: int = 0
) -> tuple[list[Field], bytes]:
    """Return the fields and body of a local reply; a gRPC client gets a gRPC status and no body.

    ``room``: bytes of body that can be sent. A body that does not fit is left out and not declared, since a wrong
    length would make the response malformed (RFC 9113, section 8.1.1). A reply to HEAD declares the body that it
    omits. With a redirecting status, ``error`` is the URL that it leads to.
    """
    later = [(b"retry-after", b"%d" % retry_after_s)] if retry_after_s else []
    if grpc and status in _GRPC_STATUS:
        return [(b":status", b"200"), (b"content-type", _GRPC), *later, *grpc_ending(status, error)], b""
    body = json.dumps({"error": error}).encode() + b"\n"
    fields = [(b":status", b"%d" % status), (b"content-type", b"application/json"), *later]
    if 300 <= status < 400:
        fields.append((b"location", error.encode("latin-1")))
    if status == 401:
        fields.append((b"www-authenticate", challenge(error)))
    if not head and room < len(body):
        return fields, b""
    fields.append((b"content-length", b"%d" % len(body)))
    return fields, b"" if head else body
