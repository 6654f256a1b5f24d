"""Field lists, and their validation (RFC 9113, section 8). A malformed message is rejected before any filter sees it.

Names and values are validated when they are decoded as literals, and the list as a whole when it is complete.
:mod:`proxy.http.h2.request` does the latter for requests.
"""

from itertools import product
from typing import Any, Final, NamedTuple

from proxy.http.h2.errors import StreamError, malformed
from proxy.message.head import CLIENT_CERT, ONLY_WITH_HYPHENS, RequestHead
from proxy.message.headers import Field
from proxy.message.octets import COLON, CR, LF, SPACE, octet_set, printable_end, span_end

Pair = tuple[bytes, ...]
"""A field, typed as a variable-length tuple so that compiled code passes it by reference.

Compiled code would copy a ``Field``, which is slow and loses the never-indexed flag.
"""

FIELD_BYTES: Final = 32
"""Overhead of a field in addition to its bytes (RFC 9113, section 6.5.2; RFC 7541, section 4.1)."""
UNKNOWN: Final = -1
"""Marks a length that is not declared or not computed yet."""
_TAB: Final = 0x09
_LENGTH_DIGITS_MAX: Final = 18
_GRPC: Final = b"application/grpc"

# Kinds of regular fields. Kinds with a lower number than DROPPED are forwarded in responses.
PLAIN: Final = 0
CONTENT_TYPE: Final = 1
CONTENT_LENGTH: Final = 2
COOKIE: Final = 3
TE: Final = 4
DROPPED: Final = 5
HOST: Final = 6
CONNECTION_SPECIFIC: Final = 7


def _other_spellings(name: bytes) -> list[bytes]:
    """Return every other spelling of a name that a CGI-like app reads as that name."""
    choices = [b"-_." if octet == ord("-") else bytes([octet]) for octet in name]
    return [bytes(spelling) for spelling in product(*choices)][1:]


KINDS: Final[dict[bytes, int]] = {
    b"content-type": CONTENT_TYPE, b"content-length": CONTENT_LENGTH, b"cookie": COOKIE, b"te": TE, b"host": HOST,
    b"connection": CONNECTION_SPECIFIC, b"proxy-connection": CONNECTION_SPECIFIC, b"keep-alive": CONNECTION_SPECIFIC,
    b"transfer-encoding": CONNECTION_SPECIFIC, b"upgrade": CONNECTION_SPECIFIC, b"http2-settings": DROPPED,
    CLIENT_CERT: DROPPED,
    **{spelling: DROPPED for name in ONLY_WITH_HYPHENS for spelling in _other_spellings(name)},
}  # fmt: skip
"""The kinds of the regular fields that are not PLAIN. DROPPED fields could forge identity or framing."""


def pairs(fields: Any) -> list[Pair]:
    """Return a list of fields, typed so that compiled code does not copy them."""
    typed: list[Pair] = fields
    return typed


class _NeverIndexed(NamedTuple):
    name: bytes
    value: bytes


def never_indexed(name: bytes, value: bytes) -> Pair:
    """Return a field that HPACK must never index (RFC 7541, section 6.2.3). It is forwarded with this flag."""
    return _NeverIndexed(name, value)


def is_never_indexed(field: object) -> bool:
    """Whether HPACK must never index a field."""
    return type(field) is not tuple


def consists_of(text: bytes, allowed: bytes) -> bool:
    """Whether all octets of ``text`` are in an :func:`~proxy.message.octets.octet_set`."""
    return span_end(text, 0, allowed) == len(text)


VISIBLE: Final = bytes(range(0x21, 0x7F))
_NAME_OCTETS: Final = octet_set(VISIBLE.translate(None, b":ABCDEFGHIJKLMNOPQRSTUVWXYZ"))
"""Visible ASCII without capitals (section 8.2.1). Only the first octet may be a colon."""


def name_error(name: bytes) -> str:
    """Return what is wrong with a field's name; empty if it is valid."""
    if not name:
        return "a header has no name"
    if span_end(name, 1 if name[0] == COLON else 0, _NAME_OCTETS) < len(name):
        return f"invalid header name {name[:80]!r}"
    return ""


def value_error(value: bytes) -> str:
    """Return what is wrong with a field's value; empty if it is valid."""
    if not value:
        return ""
    if printable_end(value, 0) < len(value) and (LF in value or CR in value or 0 in value):
        return "a header value contains a line break or a NUL"
    first, last = value[0], value[-1]
    if first in (SPACE, _TAB) or last in (SPACE, _TAB):
        return "a header value starts or ends with white space"
    return ""


def is_grpc(content_type: bytes) -> bool:
    """Whether a message of this type is gRPC. ``application/grpc-web`` is another protocol, with its own status."""
    return content_type.startswith(_GRPC) and content_type[len(_GRPC) : len(_GRPC) + 1] in (b"", b"+", b";", b" ")


def declared_length(value: bytes, before: int) -> int:
    """Parse a ``content-length``; ``before`` is the value of an earlier one. Raises :class:`StreamError`."""
    # int() also accepts signs, spaces and underscores; RFC 9110 (section 8.6) does not.
    if not value.isdigit() or len(value) > _LENGTH_DIGITS_MAX:
        raise malformed(f"Content-Length is {value[:80]!r}")
    length = int(value)
    if before not in (UNKNOWN, length):
        raise malformed("several Content-Length headers that differ")
    return length


def check_hop_by_hop(kind: int, name: bytes, value: bytes) -> None:
    """Raise :class:`StreamError` for a field that HTTP/2 forbids (section 8.2.2)."""
    if kind == CONNECTION_SPECIFIC:
        raise malformed(f"{name.decode()} is not allowed in HTTP/2")
    if kind == TE and value.lower() != b"trailers":
        raise malformed(f"TE is {value[:80]!r}")


def joined_cookie(crumbs: list[Pair]) -> Pair:
    """Return the parts of a split cookie as one field (section 8.2.3)."""
    value = b"; ".join([crumb[1] for crumb in crumbs])
    sensitive = any(is_never_indexed(crumb) for crumb in crumbs)
    return never_indexed(b"cookie", value) if sensitive else (b"cookie", value)


class FieldList:
    """The fields of a head or of trailers, with cached values derived from them.

    Identical header blocks on a gRPC connection share one object, so the fields must not be modified.
    """

    def __init__(self, fields: list[Any], size: int = UNKNOWN) -> None:
        self.fields: list[Field] = fields
        self.error: StreamError | None = None
        """The validation error, if the fields are invalid."""
        self.length = UNKNOWN
        """The ``content-length`` of a response."""
        self.status = 0
        """The status of a response."""
        self.is_shared = False
        """Whether the object is reused for identical header blocks, so that derived results are worth caching."""
        self.request: RequestHead | None = None
        """The cached request head parsed from a shared list."""
        self.table_version = -1
        """For the decoder: the version of its table that the fields depend on; -1 if they depend on none."""
        self.inserted: list[Pair] | None = None
        """For the decoder: the fields that the header block adds to its table."""
        self._is_valid_as_trailers = False
        self._forwarded: FieldList | None = None
        self._size = size
        self._grpc_status: bytes | None = None

    @property
    def size(self) -> int:
        """The size of the list in bytes, as RFC 9113 (section 6.5.2) defines it."""
        if self._size == UNKNOWN:
            self._size = sum([len(name) + len(value) + FIELD_BYTES for name, value in self.fields])
        return self._size

    @property
    def grpc_status(self) -> bytes:
        """The value of ``grpc-status``; empty if there is none."""
        if self._grpc_status is None:
            self._grpc_status = self.value(b"grpc-status")
        return self._grpc_status

    @property
    def forwarded(self) -> FieldList:
        """The fields of a validated response, or of trailers, without those that are dropped."""
        return self if self._forwarded is None else self._forwarded

    def value(self, name: bytes) -> bytes:
        """Return the value of the first field with this name; empty if there is none."""
        for field_name, value in self.fields:
            if field_name == name:
                return value
        return b""

    def check_response(self) -> None:
        """Validate the fields as a response, informational or final. Raises :class:`StreamError`."""
        if self.status:
            return
        if self.error is not None:
            raise self.error
        if not self.fields or self.fields[0][0] != b":status":
            raise malformed("the response does not start with :status")
        status = self.fields[0][1]
        if len(status) != 3 or not status.isdigit() or status < b"100" or status == b"101":
            raise malformed(f"the status is {status[:80]!r}")
        self._check_regular(1)
        self.status = int(status)

    def check_trailers(self) -> None:
        """Validate the fields as trailers. Raises :class:`StreamError`."""
        if self._is_valid_as_trailers:
            return
        if self.error is not None:
            raise self.error
        self._check_regular(0)
        self._is_valid_as_trailers = True

    def _check_regular(self, start: int) -> None:
        """Validate the fields from ``start`` on, none of which may be a pseudo-header field."""
        fields = pairs(self.fields)
        has_dropped_fields = False
        for at in range(start, len(fields)):
            name, value = fields[at][0], fields[at][1]
            if name[0] == COLON:
                raise malformed(f"unexpected pseudo-header {name[:80]!r}")
            kind = KINDS.get(name, PLAIN)
            if kind == CONTENT_LENGTH:
                self.length = declared_length(value, self.length)
            elif kind >= TE:
                check_hop_by_hop(kind, name, value)
                has_dropped_fields = has_dropped_fields or kind >= DROPPED
        if has_dropped_fields:
            self._forwarded = FieldList([field for field in fields if KINDS.get(field[0], PLAIN) < DROPPED])
            self._forwarded.is_shared = self.is_shared
