"""The headers of a request or response.

HTTP/1.1 delivers headers as one block of bytes, HTTP/2 as a list of fields. :class:`Headers` keeps the form in which
they arrived and derives the other on demand, so a header that nobody reads is never turned into objects.
"""

from collections.abc import Iterable
from typing import Any, Final

from mypy_extensions import i64

from proxy.message.octets import COLON, FOLD, LOWER, SPACE, TAB, has_translated_at, line_end, octet_set, span_end

Field = tuple[bytes, bytes]

_NOT_COLON: Final = octet_set(bytes(range(256)).replace(b":", b""))


def folded(name: bytes) -> bytes:
    """Return a header name as CGI-like apps compare it: in lower case, with ``-`` for ``_`` and (in PHP) ``.``."""
    return name.translate(FOLD)


class _Pattern:
    """A folded name, or prefix of names."""

    def __init__(self, text: bytes, *, is_prefix: bool) -> None:
        self.text = folded(text)
        self.is_prefix = is_prefix


class HeaderNames:
    """Header names and name prefixes to remove. Names are compared :func:`folded`, so no spelling slips through."""

    def __init__(self, names: Iterable[bytes], prefixes: Iterable[bytes] = ()) -> None:
        self._patterns: list[tuple[_Pattern, ...]] = [()] * 32
        """The patterns, grouped by the low five bits of their first byte."""
        patterns = [_Pattern(name, is_prefix=False) for name in names if name]
        for pattern in patterns + [_Pattern(prefix, is_prefix=True) for prefix in prefixes]:
            self._patterns[pattern.text[0] & 31] += (pattern,)

    def includes(self, text: bytes, at: i64 = 0) -> bool:
        """Whether the name at offset ``at`` is included. The name runs to a colon or to the end of ``text``."""
        first: i64 = text[at] if at < len(text) else 0
        for pattern in self._patterns[FOLD[first] & 31]:
            if has_translated_at(text, at, pattern.text, FOLD):
                end = at + len(pattern.text)
                if pattern.is_prefix or end == len(text) or text[end] == COLON:
                    return True
        return False


class Headers:
    """Validated end-to-end headers, in order. Immutable: an edit returns another object.

    Names passed to the methods are in lower case.
    """

    def __init__(self, fields: list[Field] | None, block: bytes | None = None) -> None:
        """Either form is enough. ``fields`` have lower-case names; in ``block`` each line starts with CRLF."""
        self._fields = fields
        self._block = block
        self._extra: Headers | None = None
        self._extended: Headers | None = None
        """The cached result of the last :meth:`plus`, which pays off because gRPC clients repeat their headers."""

    def fields(self) -> list[Field]:
        """Return the headers with lower-case names. The list must not be modified."""
        fields = self._fields
        if fields is None:
            fields = self._fields = []
            block = self.block()
            at: i64 = 0
            while at < len(block):
                colon = span_end(block, at + 2, _NOT_COLON)
                end = line_end(block, colon)
                fields.append((block[at + 2 : colon].translate(LOWER), _value(block, colon + 1, end)))
                at = end
        return fields

    def block(self) -> bytes:
        """Return the headers as HTTP/1.1 lines, each preceded by CRLF."""
        return self._block if self._block is not None else _block_of(self.fields())

    def values(self, name: bytes) -> list[bytes]:
        """Return the values of every header called ``name``."""
        return self._find(name, exact=True)

    def values_folded(self, name: bytes) -> list[bytes]:
        """Return the values of every header that a CGI-like app reads as ``name``."""
        return self._find(name, exact=False)

    def first(self, name: bytes) -> bytes | None:
        """Return the value of the first header called ``name``, or None."""
        values = self._find(name, exact=True)
        return values[0] if values else None

    def has_any(self, names: HeaderNames) -> bool:
        """Whether ``names`` includes any of the headers."""
        block = self._block
        if block is None:
            fields: list[Any] = self.fields()  # typed as tuples, the compiled loop would copy each of them
            for field in fields:  # noqa: SIM110  (a generator would cost more)
                if names.includes(field[0]):
                    return True
            return False
        at: i64 = 0
        while at < len(block):
            if names.includes(block, at + 2):
                return True
            at = line_end(block, at + 2)
        return False

    def plus(self, extra: Headers) -> Headers:
        """Return these headers followed by ``extra``."""
        if self._block is not None:
            return Headers(None, self._block + extra.block())
        extended = self._extended
        if extended is None or extra is not self._extra:
            extended = self._extended = Headers(self.fields() + extra.fields())
            self._extra = extra
        return extended

    def without(self, names: HeaderNames) -> Headers:
        """Return the headers that ``names`` does not include; this object if there is nothing to remove."""
        block = self._block
        if block is None:
            fields: list[Any] = self.fields()  # as above
            remaining = [field for field in fields if not names.includes(field[0])]
            return self if len(remaining) == len(fields) else Headers(remaining)
        pieces: list[bytes] = []
        run_start: i64 = 0  # the offset after the last line that was removed
        at: i64 = 0
        while at < len(block):
            end = line_end(block, at + 2)
            if names.includes(block, at + 2):
                pieces.append(block[run_start:at])
                run_start = end
            at = end
        return Headers(None, b"".join([*pieces, block[run_start:]])) if run_start else self

    def without_underscores(self) -> Headers:
        """Return the headers whose names have no underscore."""
        if self._block is None:
            return Headers([field for field in list[Any](self.fields()) if b"_" not in field[0]])
        lines = self._block.split(b"\r\n")
        return Headers(None, b"\r\n".join([line for line in lines if b"_" not in line.partition(b":")[0]]))

    def replacing(self, name: bytes, values: dict[bytes, bytes]) -> Headers:
        """Return the headers with some values of ``name`` replaced; an empty replacement removes its header."""
        if self._block is None:
            fields: list[Any] = []
            for field in list[Any](self.fields()):
                value = values.get(field[1]) if field[0] == name else None
                if value is None or value:
                    fields.append(field if value is None else (name, value))
            return Headers(fields)
        lines: list[bytes] = []
        for line in self._block.split(b"\r\n"):
            raw_name, _, old = line.partition(b":")
            value = values.get(old.strip(b" \t")) if raw_name.lower() == name else None
            if value is None or value:
                lines.append(line if value is None else raw_name + b": " + value)
        return Headers(None, b"\r\n".join(lines))

    def with_host(self, host: bytes) -> Headers:
        """Return the headers with ``host`` as their only ``Host``, which comes first."""
        rest = self.without(_HOST)
        if rest._block is not None:
            return Headers(None, b"\r\nhost: " + host + rest._block)
        return Headers([(b"host", host), *rest.fields()])

    def _find(self, name: bytes, *, exact: bool) -> list[bytes]:
        block = self._block
        if block is None:
            fields: list[Any] = self.fields()  # as above
            if exact:
                return [field[1] for field in fields if field[0] == name]
            folded_name = folded(name)
            return [
                field[1] for field in fields if len(field[0]) == len(folded_name) and folded(field[0]) == folded_name
            ]
        values: list[bytes] = []
        search_name, table = (name, LOWER) if exact else (folded(name), FOLD)
        at: i64 = 0
        while at < len(block):
            colon: i64 = at + 2 + len(name)
            end = line_end(block, at + 2)
            if colon < end and block[colon] == COLON and has_translated_at(block, at + 2, search_name, table):
                values.append(_value(block, colon + 1, end))
            at = end
        return values


def headers_of(fields: Iterable[Field]) -> Headers:
    """Return headers in both forms, to be added to messages. HTTP/1.1 keeps the case of their names."""
    field_list = list(fields)
    return Headers([(name.lower(), value) for name, value in field_list], _block_of(field_list))


def _value(block: bytes, start: i64, end: i64) -> bytes:
    """Return the value at these offsets, without the blanks around it."""
    while start < end and (block[start] == SPACE or block[start] == TAB):
        start += 1
    while start < end and (block[end - 1] == SPACE or block[end - 1] == TAB):
        end -= 1
    return block[start:end]


def _block_of(fields: list[Field]) -> bytes:
    pieces: list[bytes] = []
    untyped: list[Any] = fields  # as above
    for field in untyped:
        pieces += (b"\r\n", field[0], b": ", field[1])
    return b"".join(pieces)


NO_HEADERS: Final = headers_of(())
_HOST: Final = HeaderNames((b"host",))
