"""HTTP/2 requests: one pass validates a field list (RFC 9113, section 8.3.1) and builds the head that filters see."""

from typing import Any, Final

from proxy.http.counters import METHODS
from proxy.http.errors import BadRequest
from proxy.http.h2.errors import malformed
from proxy.http.h2.fields import (
    CONTENT_LENGTH,
    CONTENT_TYPE,
    COOKIE,
    DROPPED,
    HOST,
    KINDS,
    PLAIN,
    UNKNOWN,
    VISIBLE,
    FieldList,
    Pair,
    check_hop_by_hop,
    consists_of,
    declared_length,
    is_grpc,
    joined_cookie,
    pairs,
)
from proxy.message.head import RequestHead, RequestView
from proxy.message.headers import NO_HEADERS, Headers
from proxy.message.octets import ALPHANUMERIC, COLON, octet_set

_METHOD_OCTETS: Final = octet_set(ALPHANUMERIC + b"!#$%&'*+-.^_`|~")
"""RFC 9110, section 5.6.2."""
_UPPERCASE_OCTETS: Final = octet_set(b"ABCDEFGHIJKLMNOPQRSTUVWXYZ-")
_SCHEME_OCTETS: Final = octet_set(ALPHANUMERIC + b"+-.")
"""RFC 3986, section 3.1."""
_AUTHORITY_OCTETS: Final = octet_set(ALPHANUMERIC + b"-._~%!$&'()*+,;=:[]")
"""RFC 3986, section 3.2, without ``@``: the authority must not name a user."""
_PATH_OCTETS: Final = octet_set(VISIBLE.replace(b"#", b"") + bytes(range(0x80, 0x100)))
"""Clients send UTF-8 unescaped, and servers accept it."""

# The pseudo-header fields, as bits of a set.
_METHOD: Final = 1
_SCHEME: Final = 2
_AUTHORITY: Final = 4
_PATH: Final = 8
_PROTOCOL: Final = 16


class Http2Request(RequestHead):
    """A request's head. Identical gRPC calls on a connection share one object, so it must not be modified."""

    def __init__(self) -> None:
        super().__init__(b"", b"", NO_HEADERS)
        self.length = UNKNOWN
        """The ``content-length``."""
        self.size = 0
        """The size of the field list that was received, in bytes."""
        self.rejection: BadRequest | None = None
        """Why a request that is well-formed as HTTP/2 is not served."""
        self.is_shared = False
        self._sent: FieldList | None = None
        """The last result of :meth:`field_list`. The attributes below hold the inputs of that call."""
        self._sent_headers = NO_HEADERS
        self._sent_target = self._sent_scheme = b""

    def field_list(self, edited: RequestView, scheme: bytes) -> FieldList:
        """Return the field list to forward, after the filters have ``edited`` the request."""
        target, headers, cached = edited.target, edited.headers, self._sent
        unchanged = headers is self._sent_headers and target == self._sent_target and scheme == self._sent_scheme
        if cached is not None and unchanged:
            return cached
        fields = request_fields(edited, scheme)
        if self.is_shared:
            fields.is_shared = True
            self._sent, self._sent_headers, self._sent_target, self._sent_scheme = fields, headers, target, scheme
        return fields


def request_fields(request: RequestView, scheme: bytes) -> FieldList:
    """Return a request as a field list, with its ``Host`` as ``:authority``."""
    out: list[Pair] = [(b":method", request.method), (b":scheme", scheme), (b":path", request.target)]
    authority = b""
    for field in pairs(request.headers.fields()):
        if field[0] == b"host":
            authority = field[1]
        else:
            out.append(field)
    if authority:
        out.insert(2, (b":authority", authority))
    return FieldList(out)


def read_request(message: FieldList) -> Http2Request:
    """Return the head of a request. Raises :class:`~proxy.http.h2.errors.StreamError` if it is malformed."""
    cached = message.request
    if isinstance(cached, Http2Request):
        return cached
    if message.error is not None:
        raise message.error
    head = Http2Request()
    fields = pairs(message.fields)
    present = count = 0
    for field in fields:
        if field[0][0] != COLON:
            break
        bit = _read_pseudo_header(head, field[0], field[1])
        if present & bit:
            raise malformed(f"{field[0].decode()} appears twice")
        present |= bit
        count += 1
    _check_pseudo_headers(head, present)
    _read_headers(head, fields, count, has_authority=present & _AUTHORITY != 0)
    if not head.authority or not consists_of(head.authority, _AUTHORITY_OCTETS):
        raise malformed(f"the host is {head.authority[:80]!r}")
    head.rejection = _rejection(head, present)
    head.size = message.size
    if message.is_shared:
        head.is_shared = True
        message.request = head
    return head


def _read_pseudo_header(head: Http2Request, name: bytes, value: bytes) -> int:
    """Store a pseudo-header field in ``head``, and return its bit."""
    if name == b":path":
        head.target = value
        return _PATH
    if name == b":method":
        head.method = value
        return _METHOD
    if name == b":authority":
        head.authority = value
        return _AUTHORITY
    if name == b":scheme":
        head.scheme = value
        return _SCHEME
    if name == b":protocol":
        return _PROTOCOL
    raise malformed(f"{name[:80]!r} in a request")


def _check_pseudo_headers(head: Http2Request, present: int) -> None:
    """Require the pseudo-header fields that the method needs, and no others (sections 8.3.1 and 8.5; RFC 8441)."""
    if not present & _METHOD:
        raise malformed("no :method")
    if head.method == b"CONNECT" and not present & _PROTOCOL:
        if present != _METHOD | _AUTHORITY:
            raise malformed("CONNECT with :scheme or :path, or without :authority")
        return
    if not present & _SCHEME or not head.scheme or not present & _PATH:
        raise malformed("no :scheme, or no :path")
    if not head.target:
        raise malformed("an empty :path")
    if present & _PROTOCOL and head.method != b"CONNECT":
        raise malformed(":protocol without CONNECT")
    # Other characters could forge a request line of HTTP/1.1 (section 10.3).
    if not head.method or not consists_of(head.method, _METHOD_OCTETS):
        raise malformed(f"the method is {head.method[:80]!r}")
    if not consists_of(head.scheme, _SCHEME_OCTETS):
        raise malformed(f"the scheme is {head.scheme[:80]!r}")


def _read_headers(head: Http2Request, fields: list[Pair], start: int, *, has_authority: bool) -> None:
    """Validate the regular fields, which begin at ``start``, and store those that are forwarded, after ``Host``."""
    forwarded: list[Any] = [None]  # placeholder for Host
    has_host = False
    cookies = 0
    for at in range(start, len(fields)):
        field = fields[at]
        name = field[0]
        if name[0] == COLON:
            raise malformed(f"{name[:80]!r} after regular headers")
        kind = KINDS.get(name, PLAIN)
        if kind == PLAIN:
            pass
        elif kind == COOKIE:
            cookies += 1
        elif kind == CONTENT_TYPE:
            head.grpc = is_grpc(field[1])
        elif kind == CONTENT_LENGTH:
            if head.length != UNKNOWN:
                head.rejection = BadRequest(400, "several Content-Length headers")
            head.length = declared_length(field[1], head.length)
        elif kind == HOST:
            if has_host or (has_authority and field[1] != head.authority):
                raise malformed("several Host headers, or one that differs from :authority")
            head.authority, has_host = field[1], True
        else:
            check_hop_by_hop(kind, name, field[1])
        if kind < DROPPED:
            forwarded.append(field)
    if not has_authority and not has_host:
        raise malformed("neither :authority nor Host")
    forwarded[0] = (b"host", head.authority)
    head.headers = Headers(_with_one_cookie(forwarded) if cookies > 1 else forwarded)


def _with_one_cookie(fields: list[Pair]) -> list[Any]:
    others = [field for field in fields if field[0] != b"cookie"]
    others.append(joined_cookie([field for field in fields if field[0] == b"cookie"]))
    return others


def _rejection(head: Http2Request, present: int) -> BadRequest | None:
    if present & _PROTOCOL:
        return BadRequest(400, "extended CONNECT is not supported")
    if head.rejection is not None:
        return head.rejection
    if head.method == b"CONNECT":
        return BadRequest(405, "CONNECT is not supported")
    if not consists_of(head.method, _UPPERCASE_OCTETS) and head.method.decode("ascii").upper() in METHODS:
        # An app that ignores case would execute a method that no rule has checked.
        return BadRequest(400, "the method must be in upper case")
    if head.target.startswith(b"/"):
        valid = consists_of(head.target, _PATH_OCTETS)
    else:
        valid = head.target == b"*" and head.method == b"OPTIONS"
    return None if valid else BadRequest(400, "the request's path is malformed")
