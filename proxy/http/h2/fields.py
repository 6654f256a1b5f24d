"""Checks of field lists (RFC 9113, section 8). A malformed one is refused before anything is decided on it.

Names and values are checked when they are decoded as literals, the list as a whole when it is complete.
"""

from __future__ import annotations

from typing import Any, Final

from h2.errors import ErrorCodes
from hpack.struct import NeverIndexedHeaderTuple

from proxy.http.h2.errors import StreamError
from proxy.message.headers import Field

_NAME_OCTETS: Final = bytes(octet for octet in range(0x21, 0x7F) if not 0x41 <= octet <= 0x5A)
"""Visible ASCII without capitals (section 8.2.1)."""
_CONNECTION_SPECIFIC: Final = frozenset(
    (b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade")
)
_METHODS: Final = frozenset((b"GET", b"POST", b"HEAD", b"PUT", b"DELETE", b"PATCH", b"OPTIONS", b"CONNECT"))
"""The common methods, which need no check of their characters."""
_TOKEN_OCTETS: Final = bytes(octet for octet in range(0x21, 0x7F) if octet not in b'"(),/:;<=>?@[\\]{}')
"""The characters of a method (RFC 9110, section 5.6.2)."""
_SCHEME_OCTETS: Final = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789+-."
"""The characters of a scheme (RFC 3986, section 3.1)."""
_AUTHORITY_OCTETS: Final = (
    b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-._~%!$&'()*+,;=:[]"  # no @: it may name no user
)
"""The characters of a host with its port (RFC 3986, section 3.2)."""
_PSEUDO_OF_REQUESTS: Final = frozenset((b":method", b":scheme", b":authority", b":path", b":protocol"))
_COLON: Final = 0x3A
_SPACE: Final = 0x20
_TAB: Final = 0x09
_LENGTH_DIGITS_MAX: Final = 18
UNKNOWN: Final = -1
"""The length is not declared."""


def never_indexed(name: bytes, value: bytes) -> Any:
    """Return a field that must never enter a table (RFC 7541, section 6.2.3); it is sent on as such."""
    return NeverIndexedHeaderTuple(name, value)


def is_never_indexed(field: Any) -> bool:
    """Whether a field must never enter a table."""
    return type(field) is NeverIndexedHeaderTuple


def malformed(text: str) -> StreamError:
    """Return the stream error for a malformed message (section 8.1.1)."""
    return StreamError(ErrorCodes.PROTOCOL_ERROR, f"a malformed message: {text}")


def name_problem(name: bytes) -> str:
    """Return what is wrong with a field's name; empty when it is valid."""
    if not name:
        return "a field without a name"
    if name.translate(None, _NAME_OCTETS):
        return f"a field's name is {name[:80]!r}"
    if name.find(b":", 1) >= 0:
        return f"a colon within a field's name, {name[:80]!r}"
    return ""


def value_problem(value: bytes) -> str:
    """Return what is wrong with a field's value; empty when it is valid."""
    if not value:
        return ""
    if b"\n" in value or b"\r" in value or b"\0" in value:
        return "a field's value has a line break or a NUL"
    first, last = value[0], value[-1]
    if first in (_SPACE, _TAB) or last in (_SPACE, _TAB):
        return "a field's value begins or ends with white space"
    return ""


FIELD_BYTES: Final = 32
"""Overhead of a field beside its bytes (RFC 9113, section 6.5.2)."""
REQUEST: Final = 1
RESPONSE: Final = 2
TRAILERS: Final = 3


class FieldList:
    """The fields of a head or of trailers, with what was derived from them.

    Equal header blocks of a connection share one object, so the fields must not be changed.
    """

    def __init__(self, fields: list[Field]) -> None:
        self.fields = fields
        self.error: StreamError | None = None
        """Why the fields may not be used."""
        self.checked = 0
        """As what the fields were checked: REQUEST, RESPONSE or TRAILERS; 0: not at all."""
        self.length = UNKNOWN
        """The declared ``content-length``."""
        self.status = 0
        """The status of a response."""
        self.is_shared = False
        """Whether the object is used again for an equal header block, so that derived results pay off."""
        self.request: object = None
        """The request made of the fields, by whoever handles it."""
        self.forwarded: FieldList | None = None
        """The fields that are sent on, once that is known, if some are not."""
        self.forwards_all = False
        """Whether all fields are sent on, once that is known."""
        self.table_version = -1
        """For the decoder: the version of its table that the fields depend on; -1: they depend on none."""
        self.inserted: list[Any] | None = None
        """For the decoder: the fields that the header block puts into its table."""
        self._size = -1
        self._grpc_status: bytes | None = None

    @property
    def size(self) -> int:
        """The size of the list in bytes, as RFC 9113 (section 6.5.2) defines it."""
        if self._size < 0:
            size = 0
            every: list[Any] = self.fields  # typed as tuples, the compiled loop would copy each of them
            for field in every:
                name: bytes = field[0]
                value: bytes = field[1]
                size += len(name) + len(value) + FIELD_BYTES
            self._size = size
        return self._size

    @property
    def grpc_status(self) -> bytes:
        """The value of ``grpc-status``; empty when there is none."""
        if self._grpc_status is None:
            self._grpc_status = self.value(b"grpc-status")
        return self._grpc_status

    @property
    def asks_for_head(self) -> bool:
        """Whether these are the fields of a HEAD request, whose response has no body."""
        return self.value(b":method") == b"HEAD"

    def value(self, wanted: bytes) -> bytes:
        """Return the value of the first field with this name; empty when there is none."""
        every: list[Any] = self.fields  # as above
        for field in every:
            name: bytes = field[0]
            if name == wanted:
                value: bytes = field[1]
                return value
        return b""

    def check(self, kind: int) -> None:
        """Check that the fields are well-formed as a REQUEST, a RESPONSE or TRAILERS. Raises :class:`StreamError`."""
        if self.checked == kind:
            return
        if self.error is not None:
            raise self.error
        if kind == REQUEST:
            facts = check_request(self.fields)
        elif kind == RESPONSE:
            facts = check_response(self.fields)
        else:
            facts = check_trailers(self.fields)
        self.length, self.status = facts.length, facts.status
        if facts.cookies > 1:
            self.fields = _with_one_cookie(self.fields)
        self.checked = kind


class Facts:
    """Facts about a message that its checks found."""

    def __init__(self) -> None:
        self.length = UNKNOWN
        """The declared ``content-length``."""
        self.status = 0
        """The status of a response."""
        self.head = False
        """Whether the request is a HEAD, whose response has no body."""
        self.cookies = 0


def check_request(fields: list[Field]) -> Facts:
    """Check the fields of a request. Raises :class:`StreamError`."""
    seen = Facts()
    pseudo: set[bytes] = set()
    method = scheme = authority = host = path = b""
    has_host = regular = False
    for each in fields:
        field: Any = each
        name: bytes = field[0]
        value: bytes = field[1]
        if name[0] != _COLON:
            regular = True
            if name == b"host":
                if has_host:
                    raise malformed("several Host fields")
                host, has_host = value, True
            else:
                _check_regular(seen, name, value)
            continue
        if regular:
            raise malformed(f"{name.decode()} after other fields")
        if name in pseudo:
            raise malformed(f"{name.decode()} twice")
        if name not in _PSEUDO_OF_REQUESTS:
            raise malformed(f"{name[:80]!r} in a request")
        pseudo.add(name)
        if name == b":method":
            method = value
        elif name == b":authority":
            authority = value
        elif name == b":path":
            path = value
        elif name == b":scheme":
            scheme = value
    _check_pseudo(pseudo, method, scheme, path)
    _check_written(method, scheme)
    if b":authority" not in pseudo:
        if not has_host:
            raise malformed("neither :authority nor Host")
        authority = host
    elif has_host and host != authority:
        raise malformed("Host is not what :authority is")
    if not authority or authority.translate(None, _AUTHORITY_OCTETS):
        raise malformed(f"the host is {authority[:80]!r}")
    seen.head = method == b"HEAD"
    return seen


def _check_pseudo(pseudo: set[bytes], method: bytes, scheme: bytes, path: bytes) -> None:
    """Check that a request has the pseudo-header fields it needs and no others (sections 8.3.1 and 8.5; RFC 8441)."""
    if b":method" not in pseudo:
        raise malformed("no :method")
    extended = b":protocol" in pseudo
    if method == b"CONNECT" and not extended:
        if b":scheme" in pseudo or b":path" in pseudo or b":authority" not in pseudo:
            raise malformed("CONNECT with :scheme or :path, or without :authority")
        return
    if not scheme or b":path" not in pseudo:
        raise malformed("no :scheme, or no :path")
    if not path:
        raise malformed("an empty :path")
    if extended and method != b"CONNECT":
        raise malformed(":protocol without CONNECT")


def _check_written(method: bytes, scheme: bytes) -> None:
    """Check the characters of method and scheme, with which a request line of HTTP/1.1 could be forged (section
    10.3)."""
    if method not in _METHODS and (not method or method.translate(None, _TOKEN_OCTETS)):
        raise malformed(f"the method is {method[:80]!r}")
    if scheme != b"http" and scheme != b"https" and scheme.translate(None, _SCHEME_OCTETS):
        raise malformed(f"the scheme is {scheme[:80]!r}")


def check_response(fields: list[Field]) -> Facts:
    """Check the fields of a response, informational or final. Raises :class:`StreamError`."""
    seen = Facts()
    regular = False
    for each in fields:
        field: Any = each
        name: bytes = field[0]
        value: bytes = field[1]
        if name[0] != _COLON:
            regular = True
            _check_regular(seen, name, value)
        elif name != b":status" or seen.status or regular:
            raise malformed(f"{name[:80]!r} in a response, twice or after other fields")
        elif len(value) != 3 or not value.isdigit() or value < b"100" or value == b"101":
            raise malformed(f"the status is {value[:80]!r}")
        else:
            seen.status = int(value)
    if not seen.status:
        raise malformed("no :status")
    return seen


def check_trailers(fields: list[Field]) -> Facts:
    """Check the fields of trailers. Raises :class:`StreamError`."""
    seen = Facts()
    for each in fields:
        field: Any = each
        name: bytes = field[0]
        if name[0] == _COLON:
            raise malformed(f"{name[:80]!r} in trailers")
        value: bytes = field[1]
        _check_regular(seen, name, value)
    return seen


def _check_regular(seen: Facts, name: bytes, value: bytes) -> None:
    if name == b"content-length":
        # int() accepts signs, spaces and underscores beside digits; RFC 9110 (section 8.6) does not.
        if not value.isdigit() or len(value) > _LENGTH_DIGITS_MAX:
            raise malformed(f"Content-Length is {value[:80]!r}")
        length = int(value)
        if seen.length != UNKNOWN and seen.length != length:
            raise malformed("several Content-Length fields that differ")
        seen.length = length
    elif name == b"te":
        if value.lower() != b"trailers":
            raise malformed(f"TE is {value[:80]!r}")
    elif name == b"cookie":
        seen.cookies += 1
    elif name in _CONNECTION_SPECIFIC:
        raise malformed(f"{name.decode()} has no place in HTTP/2")


def _with_one_cookie(fields: list[Field]) -> list[Field]:
    """Return the fields with the parts of a split cookie joined, at the end (section 8.2.3)."""
    every: list[Any] = list(fields)
    pieces = [field for field in every if field[0] == b"cookie"]
    value = b"; ".join([field[1] for field in pieces])
    secret = [True for field in pieces if is_never_indexed(field)]
    cookie: Any = never_indexed(b"cookie", value) if secret else (b"cookie", value)
    return [*[field for field in every if field[0] != b"cookie"], cookie]
