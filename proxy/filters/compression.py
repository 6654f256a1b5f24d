"""Compresses responses with gzip.

Sources: RFC 9110 (Accept-Encoding 12.5.3, Vary 12.5.5, weak validators 8.8.1), RFC 9111 (no-transform 5.2.2.6).

Compressed responses lose ``Content-Length``, ``Accept-Ranges`` and digests.
"""

import re
import zlib
from typing import Final, override

from proxy.filters.context import FilterContext
from proxy.http.body import BodyTransform
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter
from proxy.message.head import ResponseHead
from proxy.message.headers import Field, HeaderNames, Headers, headers_of
from proxy.router.ingress_client import IngressClient
from raftstate.model.proxy.gateway_filters import Compression

LEVEL: Final = 4
COMPRESSORS_MAX: Final = 512
"""Maximum responses compressed concurrently per listener, at 256 KiB each. Further ones are sent uncompressed."""
_DEFAULT_TYPES: Final = re.compile(
    r"text/.+|.+\+(?:json|xml)|font/(?:ttf|otf)|application/(?:json|x-ndjson|(?:x-)?javascript|xml|wasm|(?:x-)?yaml)"
)
_WEIGHT: Final = re.compile(rb"q=(0(?:\.\d{0,3})?|1(?:\.0{0,3})?)")
_UNCOMPRESSED_BODY_HEADERS: Final = HeaderNames(
    (b"content-length", b"accept-ranges", b"content-md5", b"digest", b"content-digest", b"repr-digest")
)
_ETAG: Final = HeaderNames((b"etag",))
_GZIP: Final = headers_of([(b"content-encoding", b"gzip")])
_VARY: Final = headers_of([(b"vary", b"Accept-Encoding")])


class GzipBody(BodyTransform):
    """Flushes whenever the input pauses, so that a streamed response is not delayed."""

    def __init__(self) -> None:
        super().__init__()
        self._compressor = zlib.compressobj(LEVEL, wbits=16 + zlib.MAX_WBITS)

    @override
    def convert(self, data: bytes, *, more: bool) -> bytes:
        output = self._compressor.compress(data)
        return output if more else output + self._compressor.flush(zlib.Z_SYNC_FLUSH)

    @override
    def finish(self, trailers: list[Field]) -> bytes:
        return self._compressor.flush()


class CompressionFilter(Filter):
    """Decides whether to compress, based on the route, the request and the response headers."""

    def __init__(self) -> None:
        self._compressing: set[Exchange] = set()

    @override
    def on_response(self, exchange: Exchange, response: ResponseHead) -> None:
        settings = exchange.route.compression if exchange.route is not None else None
        if settings is None or exchange.local_reply is not None or exchange.response_transform is not None:
            return
        request, headers = exchange.received.headers, response.headers
        if response.status == 304:  # a 304 must carry the same ETag that the client has cached
            etag = headers.first(b"etag")
            if etag is not None and b"W/" + etag in b",".join(request.values(b"if-none-match")):
                response.headers = _with_weak_etag(_with_vary(headers))
            return
        if response.status in (101, 204, 205, 206) or not _is_compressible(headers, settings):
            return
        response.headers = headers = _with_vary(headers)
        if (
            exchange.method != b"HEAD"
            and accepts_gzip(request)
            and request.first(b"range") is None
            and b"no-transform" not in _items(request, b"cache-control")
            and (settings.authenticated or not _is_authenticated(exchange, headers))
            and len(self._compressing) < COMPRESSORS_MAX
        ):
            self._compressing.add(exchange)
            response.headers = _with_weak_etag(headers.without(_UNCOMPRESSED_BODY_HEADERS)).plus(_GZIP)
            exchange.response_transform = GzipBody()

    @override
    def on_close(self, exchange: Exchange) -> None:
        self._compressing.discard(exchange)


def _items(headers: Headers, name: bytes) -> list[bytes]:
    """Return the elements of a comma-separated header, in lower case."""
    return [item.strip() for item in b",".join(headers.values(name)).lower().split(b",")]


def accepts_gzip(request: Headers) -> bool:
    """Whether ``Accept-Encoding`` allows gzip, and does not prefer an uncompressed response."""
    weights: dict[bytes, float] = {}
    for item in _items(request, b"accept-encoding"):
        coding, _, parameter = item.partition(b";")
        weight = _WEIGHT.fullmatch(parameter.strip() or b"q=1")
        weights[coding.strip()] = float(weight[1]) if weight is not None else 0.0
    gzip = weights.get(b"gzip", weights.get(b"x-gzip", weights.get(b"*", 0.0)))
    return gzip > 0 and gzip >= weights.get(b"identity", 0.0)


def _is_compressible(response: Headers, settings: Compression) -> bool:
    length = response.first(b"content-length")
    if length is not None and int(length) < max(settings.min_size, 1):
        return False
    if response.first(b"content-encoding") is not None or response.first(b"content-range") is not None:
        return False
    media_type = (response.first(b"content-type") or b"").partition(b";")[0].strip().lower().decode("latin-1")
    if media_type == "text/event-stream" or media_type.startswith("application/grpc"):
        return False
    if b"no-transform" in _items(response, b"cache-control"):
        return False
    if not settings.content_types:
        return _DEFAULT_TYPES.fullmatch(media_type) is not None
    return media_type in settings.content_types or f"{media_type.partition('/')[0]}/*" in settings.content_types


def _is_authenticated(exchange: Exchange, response: Headers) -> bool:
    """Whether the response may hold a secret, which its compressed length could reveal (the BREACH attack)."""
    route, client, request = exchange.route, exchange.client, exchange.received.headers
    return (
        (route is not None and (bool(route.jwt) or route.forward_auth is not None))
        or (isinstance(client, IngressClient) and bool(client.certificate_fields))
        or any(request.first(name) is not None for name in (b"authorization", b"cookie"))
        or response.first(b"set-cookie") is not None
    )


def _with_vary(response: Headers) -> Headers:
    return response if {b"*", b"accept-encoding"}.intersection(_items(response, b"vary")) else response.plus(_VARY)


def _with_weak_etag(response: Headers) -> Headers:
    etag = response.first(b"etag")
    if etag is None or etag.startswith(b"W/"):
        return response
    return response.without(_ETAG).plus(headers_of([(b"etag", b"W/" + etag)]))


def build(context: FilterContext) -> Filter | None:
    """Return the filter if a route compresses responses."""
    return CompressionFilter() if any(isinstance(item, Compression) for item in context.route_filters) else None
