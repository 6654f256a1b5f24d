"""Translates gRPC-Web calls, which browsers can make, to gRPC.

The messages are the same. The trailers go in the last frame of the body, and the text variant encodes both bodies
in base64. Source: the gRPC-Web protocol (``doc/PROTOCOL-WEB.md`` in gRPC's repository).
"""

import binascii
import re
from base64 import b64decode, b64encode
from typing import Final, override

from proxy.filters.context import FilterContext
from proxy.http.body import BodyTransform
from proxy.http.errors import BadRequest
from proxy.http.exchange import Exchange
from proxy.http.h2.fields import is_grpc
from proxy.http.pipeline import Filter
from proxy.message.head import ResponseHead
from proxy.message.headers import Field, HeaderNames, headers_of
from raftstate.model.proxy.gateway_filters import GRPC_WEB

_BINARY: Final = b"application/grpc-web"
_TEXT: Final = b"application/grpc-web-text"
_CONTENT_TYPE: Final = re.compile(rb"application/grpc-web(-text)?(\+[\w.-]+)?(?:[ \t]*;.*)?")
_PADDED_RUN: Final = re.compile(rb"[^=]+=*|=+")
_PREFIX_BYTES: Final = 5
"""A frame starts with a byte of flags and its length."""
_TRAILERS_FLAG: Final = b"\x80"
_REPLACED: Final = HeaderNames((b"content-type", b"content-length", b"te", b"trailer"))
_EXPOSED: Final = headers_of(
    [(b"access-control-expose-headers", b"grpc-status,grpc-message,grpc-status-details-bin")]
)


class Base64Request(BodyTransform):
    """Decodes a text request, which may consist of several separately padded pieces."""

    def __init__(self) -> None:
        super().__init__()
        self._rest = b""

    @override
    def convert(self, data: bytes, *, more: bool) -> bytes:
        text = self._rest + data.translate(None, b"\r\n")
        complete_bytes = len(text) - len(text) % 4
        self._rest = text[complete_bytes:]
        try:
            return b"".join([b64decode(run, validate=True) for run in _PADDED_RUN.findall(text[:complete_bytes])])
        except binascii.Error:
            raise BadRequest(400, "the body of the gRPC-Web request is not valid base64") from None

    @override
    def finish(self, trailers: list[Field]) -> bytes:
        if self._rest:
            raise BadRequest(400, "the base64 body of the gRPC-Web request is truncated")
        return b""


class BinaryResponse(BodyTransform):
    """Appends the trailers to the body."""

    def __init__(self) -> None:
        super().__init__(keeps_trailers=False)

    @override
    def convert(self, data: bytes, *, more: bool) -> bytes:
        return data

    @override
    def finish(self, trailers: list[Field]) -> bytes:
        block = b"".join([b"%b:%b\r\n" % (name, value) for name, value in trailers])
        return _TRAILERS_FLAG + len(block).to_bytes(4, "big") + block if block else b""


class TextResponse(BinaryResponse):
    """Encodes each frame separately, so that a client can decode a message as soon as it is complete."""

    def __init__(self) -> None:
        super().__init__()
        self._rest = b""
        """Bytes held back: an incomplete frame prefix, or trailing bytes that do not fill a base64 group yet."""
        self._remaining = 0
        """Bytes of the current frame that are not encoded yet."""

    @override
    def convert(self, data: bytes, *, more: bool) -> bytes:
        data, at, output = self._rest + data, 0, []
        while self._remaining or len(data) - at >= _PREFIX_BYTES:
            if not self._remaining:
                self._remaining = _PREFIX_BYTES + int.from_bytes(data[at + 1 : at + _PREFIX_BYTES], "big")
            available = len(data) - at
            size = self._remaining if available >= self._remaining else available - available % 3
            if not size:
                break
            output.append(b64encode(data[at : at + size]))
            at, self._remaining = at + size, self._remaining - size
        self._rest = data[at:]
        return b"".join(output)

    @override
    def finish(self, trailers: list[Field]) -> bytes:
        return b64encode(self._rest + super().finish(trailers))


class GrpcWebFilter(Filter):
    """Translates the gRPC-Web requests of a route, and leaves its other requests alone."""

    @override
    def on_request(self, exchange: Exchange) -> None:
        if exchange.route is None or not exchange.route.grpc_web or exchange.method != b"POST":
            return
        headers = exchange.headers
        match = _CONTENT_TYPE.fullmatch((headers.first(b"content-type") or b"").lower())
        if match is None:
            return
        fields = [(b"content-type", b"application/grpc" + (match[2] or b"")), (b"te", b"trailers")]
        exchange.headers = headers.without(_REPLACED).plus(headers_of(fields))
        exchange.trailers_in_body = True
        exchange.keep_trailers = False
        exchange.request_transform = Base64Request() if match[1] else _Unchanged()
        is_text = match[1] is not None or _TEXT in (headers.first(b"accept") or b"")
        exchange.set_filter_state(self, _TEXT if is_text else _BINARY)

    @override
    def on_response(self, exchange: Exchange, response: ResponseHead) -> None:
        media_type = exchange.filter_state(self)
        content_type = response.headers.first(b"content-type") or b""
        if not isinstance(media_type, bytes) or not is_grpc(content_type):
            return
        encoding = content_type.removeprefix(b"application/grpc").partition(b";")[0].strip() or b"+proto"
        headers = response.headers.without(_REPLACED).plus(headers_of([(b"content-type", media_type + encoding)]))
        # A trailers-only response has its status in the headers, which a cross-origin script must be able to read.
        response.headers = headers.plus(_EXPOSED) if exchange.headers.first(b"origin") is not None else headers
        if response.status not in (101, 204, 304):
            exchange.response_transform = TextResponse() if media_type == _TEXT else BinaryResponse()


class _Unchanged(BodyTransform):
    """Passes a binary request body through. Only ``Content-Length`` is removed, because gRPC does not use it."""

    @override
    def convert(self, data: bytes, *, more: bool) -> bytes:
        return data

    @override
    def finish(self, trailers: list[Field]) -> bytes:
        return b""


def build(context: FilterContext) -> Filter | None:
    """Return the filter if a route accepts gRPC-Web."""
    return GrpcWebFilter() if GRPC_WEB in context.route_filters else None
