"""Heads of HTTP/1.1 messages: validation of what was parsed, and serialization of what is forwarded.

Only validated headers reach the other side.

Sources: RFC 9110 (hop-by-hop fields 7.6.1, trailers 6.5.1), RFC 9112 (targets 3.2, framing 6).
"""

import re
from collections.abc import Sequence
from http import HTTPStatus
from typing import Final

from proxy.http.date import date_line
from proxy.http.errors import BadRequest, BadResponse
from proxy.message.head import CLIENT_CERT, ONLY_WITH_HYPHENS, RequestHead, ResponseHead
from proxy.message.headers import NO_HEADERS, Field, Headers, folded

PLAIN: Final = 0
DROP: Final = 1
HOST: Final = 2
CONNECTION: Final = 3
CONTENT_LENGTH: Final = 4
TRANSFER_ENCODING: Final = 5
UPGRADE: Final = 6
EXPECT: Final = 7
DATE: Final = 8
AUTHORIZATION: Final = 9
KINDS: Final = {
    b"host": HOST, b"connection": CONNECTION, b"content-length": CONTENT_LENGTH,
    b"transfer-encoding": TRANSFER_ENCODING, b"upgrade": UPGRADE, b"expect": EXPECT, b"keep-alive": DROP,
    b"proxy-connection": DROP, b"te": DROP, b"http2-settings": DROP, CLIENT_CERT: DROP, b"date": DATE,
    b"authorization": AUTHORIZATION, b"proxy-authorization": AUTHORIZATION,
}  # fmt: skip
"""The kind of each header that the proxy interprets or drops. All other headers are PLAIN."""
_NEVER_HOP_BY_HOP: Final = frozenset(
    (b"host", b"content-length", b"transfer-encoding", b"authorization", b"cookie", b"te", b"close", b"keep-alive")
)
"""Names that ``Connection`` cannot strip: end-to-end fields, and connection options that are not fields."""
_NOT_IN_TRAILERS: Final = frozenset(
    (
        b"host", b"connection", b"content-length", b"transfer-encoding", b"upgrade", b"expect", b"keep-alive", b"te",
        b"proxy-connection", b"trailer", b"authorization", b"cookie", b"set-cookie", b"content-type",
        b"content-encoding", b"content-range", b"range", b"cache-control", b"max-forwards", b"www-authenticate",
        b"proxy-authorization", b"proxy-authenticate", CLIENT_CERT,
    )
)  # fmt: skip
HOST_VALUE: Final = re.compile(rb"[A-Za-z0-9._~%!$&'()*+,;=:\[\]\-]*")
_ABSOLUTE: Final = re.compile(rb"https?://([^/?#@]+)((?:[/?].*)?)", re.IGNORECASE | re.DOTALL)
_AUTHORITY: Final = re.compile(rb"(?:[A-Za-z0-9._~%!$&'()*+,;=\-]+|\[[0-9A-Fa-f:.]+\]):[0-9]{1,5}")
"""The target of a CONNECT (RFC 9112, section 3.2.3)."""
_UPGRADE: Final = re.compile(rb"[A-Za-z0-9!#$%&'*+.^_`|~\-]+(?:/[A-Za-z0-9!#$%&'*+.^_`|~\-]+)?")
_CARRIES_REQUESTS: Final = frozenset((b"h2c", b"h2", b"http", b"tls"))
"""Upgrades to these protocols are never forwarded: requests sent over them would bypass intention permissions."""
_VIA: Final = b"\r\nvia: 1.1 lictor"
_VIA_HTTP10: Final = b"\r\nvia: 1.0 lictor"
"""For a request that came as HTTP/1.0 (RFC 9110, section 7.6.3)."""
_COMMON_CONNECTION_OPTIONS: Final = (b",keep-alive", b",close")
_PHRASES: Final = {status.value: status.phrase.encode() for status in HTTPStatus}
_STATUS_DIGITS: Final = {status.value: b"%d" % status.value for status in HTTPStatus}
_WHITESPACE: Final = (b" ", b"\t")
LENGTH_DIGITS_MAX: Final = 20
"""The number of digits in the largest 64-bit number. Python cannot parse numbers with thousands of digits."""
_CONNECTION_AUTH: Final = re.compile(rb"(?:^|,)[ \t]*(?:NTLM|Negotiate|Nego2|Kerberos)(?![^ \t,])", re.IGNORECASE)
"""Connection-based authentication schemes. On a shared connection, they would authenticate other clients too."""

_kinds_by_spelling: Final[dict[bytes, int]] = {}
"""A bounded cache of header kinds, keyed by the header name as it was received."""


def _kind_of(name: bytes) -> int:
    """Return the kind of a header by its name, which must be a token."""
    kind = _kinds_by_spelling.get(name, -1)
    if kind < 0:
        lower = name.lower()
        kind = KINDS.get(lower, PLAIN)
        if lower not in ONLY_WITH_HYPHENS and folded(lower) in ONLY_WITH_HYPHENS:
            kind = DROP
        if len(_kinds_by_spelling) < 4096 and len(name) <= 64:
            _kinds_by_spelling[name] = kind
    return kind


def is_connection_auth(value: bytes) -> bool:
    """Whether credentials or challenges use connection-based authentication, such as NTLM."""
    if ord(",") not in value:
        return _CONNECTION_AUTH.match(value) is not None  # searching a long token would take microseconds
    return _CONNECTION_AUTH.search(value) is not None


class Http1Request(RequestHead):
    """A request's head, with the framing and connection options of HTTP/1.1."""

    def __init__(self, method: bytes, target: bytes, *, http10: bool, keep_alive: bool) -> None:
        super().__init__(method, target, NO_HEADERS)
        self.http10 = http10
        self.keep_alive = keep_alive
        self.length: int | None = None
        self.chunked = False
        self.expects_continue = False
        """Whether the client waits for a 100 before it sends the body."""
        self.connection_auth = False
        """Whether the client uses connection-based authentication, such as NTLM."""

    @property
    def has_body(self) -> bool:
        """Whether a body can follow."""
        return self.chunked or bool(self.length)

    def serialize(self, target: bytes, headers: Headers) -> bytes:
        """Return the head to send, with this target and these headers."""
        end = b"\r\n\r\n"
        if self.upgrade:
            end = b"\r\nconnection: upgrade\r\nupgrade: " + self.upgrade + end
        if self.chunked:
            end = b"\r\ntransfer-encoding: chunked" + end
        via = _VIA_HTTP10 if self.http10 else _VIA
        return b"%b %b HTTP/1.1%b%b%b" % (self.method, target, headers.block(), via, end)


def read_request_head(
    method: bytes, target: bytes, version: str, raw: Sequence[Field], *, keep_alive: bool
) -> Http1Request:
    """Validate and classify the headers of a request. Raises :class:`BadRequest`."""
    if version != "1.1" and version != "1.0":
        raise BadRequest(505, f"HTTP version {version} is not supported")
    head = Http1Request(method, target, http10=version == "1.0", keep_alive=keep_alive)
    lines: list[bytes] = []
    host: bytes | None = None
    connection = b""
    coding: bytes | None = None
    upgrade: bytes | None = None
    for name, value in raw:
        if value[-1:] in _WHITESPACE:
            # the parser keeps trailing whitespace, which is not part of the value (RFC 9110, section 5.5)
            value = value.rstrip(b" \t")
        kind = _kind_of(name)
        if kind:
            if kind == DROP:
                continue
            if kind == HOST:
                if host is not None:
                    raise BadRequest(400, "several Host headers")
                host = value
            elif kind == CONNECTION:
                connection += b"," + value.lower()
                continue
            elif kind == CONTENT_LENGTH:
                if head.length is not None or not value.isdigit() or len(value) > LENGTH_DIGITS_MAX:
                    raise BadRequest(400, "Content-Length must be one number")
                head.length = int(value)
            elif kind == TRANSFER_ENCODING:
                if coding is not None or value.lower() != b"chunked":
                    raise BadRequest(501, "the only transfer coding accepted is chunked")
                coding = value
                continue
            elif kind == UPGRADE:
                upgrade = value if upgrade is None else upgrade + b"," + value
                continue
            elif kind == EXPECT:
                head.expects_continue = value.lower() == b"100-continue" and not head.http10
            elif kind == AUTHORIZATION and is_connection_auth(value):
                head.connection_auth = True
        lines += (b"\r\n", name, b": ", value)
    head.headers = Headers(None, b"".join(lines))
    head.authority = host or b""
    if host is None:
        if not head.http10:
            raise BadRequest(400, "Host header is missing")
    elif not HOST_VALUE.fullmatch(host):
        raise BadRequest(400, "Host header is malformed")
    if coding is not None:
        if head.length is not None or head.http10:
            raise BadRequest(400, "Transfer-Encoding is not allowed with Content-Length, or in HTTP/1.0")
        head.chunked = True
    if target[:1] != b"/" or b"#" in target:
        _read_target(head)
    if connection and connection not in _COMMON_CONNECTION_OPTIONS:
        head.headers = _without_listed(head.headers, connection)
        if upgrade is not None and b"upgrade" in (word.strip() for word in connection.split(b",")):
            head.upgrade = upgrade if _is_allowed_upgrade(upgrade) else b""
    return head


def add_host(head: Http1Request, service: str) -> None:
    """Add the ``Host`` that HTTP/1.1 requires (RFC 9112, section 3.2) to an HTTP/1.0 request without one."""
    if head.headers.first(b"host") is None:
        head.authority = service.encode()
        head.headers = head.headers.with_host(head.authority)


def protocols(upgrade: bytes) -> list[bytes]:
    """Return the protocols in the value of an ``Upgrade``, in lower case."""
    return [word.strip() for word in upgrade.lower().split(b",")]


def _is_allowed_upgrade(upgrade: bytes) -> bool:
    """Whether a connection may switch to each of these protocols."""
    for name in protocols(upgrade):
        if not _UPGRADE.fullmatch(name) or name.partition(b"/")[0] in _CARRIES_REQUESTS:
            return False
    return True


def _read_target(head: Http1Request) -> None:
    """Validate the request target, and split an absolute one into path and ``Host`` (RFC 9112, section 3.2.2)."""
    if b"#" in head.target:
        raise BadRequest(400, "the request target has a fragment")
    if head.target == b"*" and head.method == b"OPTIONS":
        return
    if head.method == b"CONNECT":
        if not _AUTHORITY.fullmatch(head.target):
            raise BadRequest(400, "the target of a CONNECT must be a host and port")
        return
    match = _ABSOLUTE.fullmatch(head.target)
    if match is None:
        raise BadRequest(400, "the request target is neither a path nor an http URL")
    authority, rest = match.groups()
    if not HOST_VALUE.fullmatch(authority):
        raise BadRequest(400, "the request target's host is malformed")
    head.target = rest if rest[:1] == b"/" else b"/" + rest
    head.authority = authority
    head.headers = head.headers.with_host(authority)


def _without_listed(headers: Headers, connection: bytes) -> Headers:
    """Return the headers without those that ``Connection`` lists as hop-by-hop."""
    listed = {word.strip() for word in connection.split(b",")} - _NEVER_HOP_BY_HOP
    lines = headers.block().split(b"\r\n")[1:]
    return Headers(
        None, b"".join([b"\r\n" + line for line in lines if line.partition(b":")[0].lower() not in listed])
    )


def without_upgrade(method: bytes, target: bytes, version: str, raw: Sequence[Field]) -> bytes:
    """Rebuild a parsed request head without its upgrade request, so that it can be parsed again."""
    pieces = [method, b" ", target, b" HTTP/", version.encode(), b"\r\n"]
    for name, value in raw:
        lower = name.lower()
        if lower == b"upgrade":
            continue
        if lower == b"connection":
            words = [word.strip() for word in value.split(b",")]
            value = b", ".join(word for word in words if word.lower() not in (b"upgrade", b"http2-settings"))
            if not value:
                continue
        pieces += (name, b": ", value, b"\r\n")
    pieces.append(b"\r\n")
    return b"".join(pieces)


class Http1Response(ResponseHead):
    """A response's head, with the framing of HTTP/1.1."""

    def __init__(self, status: int, reason: bytes) -> None:
        super().__init__(status, NO_HEADERS)
        self.reason = reason
        self.length: int | None = None
        self.chunked = False
        self.keep_alive = True
        """Whether the server accepts another request on the connection."""
        self.has_date = False
        """Whether the response has a ``Date``."""
        self.upgrade = b""

    def serialize(self, *, extra: bytes = b"", body: bytes = b"") -> bytes:
        """Serialize the head, followed by ``body``. ``extra`` holds additional CRLF-terminated header lines.

        A final response without a date gets the current one (RFC 9110, section 6.6.1).
        """
        if not self.has_date and self.status >= 200:
            extra = date_line() + extra
        status = _STATUS_DIGITS.get(self.status) or b"%d" % self.status
        return b"HTTP/1.1 %b %b%b\r\n%b\r\n%b" % (status, self.reason, self.headers.block(), extra, body)


def reason_phrase(status: int) -> bytes:
    """Return the phrase for a status line. Some clients fail without one."""
    return _PHRASES.get(status, b"Unknown")


def local_response(status: int, headers: Headers) -> Http1Response:
    """Return the head of a local reply."""
    head = Http1Response(status, _PHRASES.get(status, b"Error"))
    head.headers = headers
    return head


def requests_connection_auth(head: Http1Response) -> bool:
    """Whether a 401 or 407 asks for connection-based authentication, such as NTLM."""
    challenges = head.headers.values(b"www-authenticate") + head.headers.values(b"proxy-authenticate")
    return is_connection_auth(b",".join(challenges))


def read_response_head(status: int, reason: bytes, raw: Sequence[Field]) -> Http1Response:
    """Validate and classify the headers of a response. Raises :class:`BadResponse`."""
    head = Http1Response(status, reason)
    lines: list[bytes] = []
    connection = b""
    for name, value in raw:
        if value[-1:] in _WHITESPACE:
            value = value.rstrip(b" \t")  # the parser keeps trailing whitespace, as above
        kind = _kind_of(name)
        if kind == DATE:
            head.has_date = True
        elif kind and kind not in (HOST, EXPECT, AUTHORIZATION):
            if kind == DROP:
                continue
            if kind == CONNECTION:
                connection += b"," + value.lower()
                continue
            if kind == UPGRADE:
                head.upgrade = value
                continue
            if kind == TRANSFER_ENCODING:
                if head.chunked:
                    raise BadResponse("the app's response has Transfer-Encoding twice")
                if value.lower() != b"chunked":
                    raise BadResponse("the app's Transfer-Encoding is not chunked")
                head.chunked = True
                continue
            if head.length is not None or not value.isdigit() or len(value) > LENGTH_DIGITS_MAX:
                raise BadResponse("the app's Content-Length is not one number")
            head.length = int(value)
            if status < 200 or status == 204:  # these must not have a Content-Length (RFC 9110, section 8.6)
                continue
        lines += (b"\r\n", name, b": ", value)
    head.headers = Headers(None, b"".join(lines))
    if head.chunked and head.length is not None:
        raise BadResponse("the app's response has Transfer-Encoding and Content-Length")
    if connection and connection not in _COMMON_CONNECTION_OPTIONS:
        head.headers = _without_listed(head.headers, connection)
    if status == 426 and head.upgrade:  # RFC 9110, section 15.5.22: it names the required protocol
        head.headers = Headers(None, head.headers.block() + b"\r\nconnection: upgrade\r\nupgrade: " + head.upgrade)
    return head


def trailer_lines(raw: Sequence[Field]) -> bytes:
    """Return the trailers that may be forwarded (RFC 9110, section 6.5.1), each with its CRLF."""
    return b"".join(b"%b: %b\r\n" % (name, value) for name, value in raw if folded(name) not in _NOT_IN_TRAILERS)
