"""The headers of a request or response.

HTTP/1.1 delivers headers as one block of bytes, HTTP/2 as a list of fields. :class:`Headers` keeps the form in which
they arrived and derives the other on demand, so a header that nobody reads is never turned into objects.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

Field = tuple[bytes, bytes]

_FOLD: Final = bytes.maketrans(b"ABCDEFGHIJKLMNOPQRSTUVWXYZ_", b"abcdefghijklmnopqrstuvwxyz-")
_CACHED_NAMES_MAX: Final = 4096
_CACHED_NAME_BYTES_MAX: Final = 64


def folded(name: bytes) -> bytes:
    """Return a header name as CGI-like apps compare it: in lower case, with ``-`` for ``_``."""
    return name.translate(_FOLD)


class HeaderNames:
    """Header names and name prefixes to remove. Names are compared :func:`folded`, so no spelling slips through."""

    def __init__(self, names: Iterable[bytes], prefixes: Iterable[bytes] = ()) -> None:
        self._names = frozenset([folded(name) for name in names])
        self._prefixes = tuple([folded(prefix) for prefix in prefixes])
        starts = [re.escape(start) for start in (*[name + b":" for name in sorted(self._names)], *self._prefixes)]
        self.find_line = re.compile(b"\r\n(?:" + (b"|".join(starts) or b"(?!)") + b")").search
        """Finds the next line with one of the names in a folded block."""
        self._cache: dict[bytes, bool] = {}

    def includes(self, name: bytes) -> bool:
        """Whether ``name`` is one of the names."""
        found = self._cache.get(name)
        if found is None:
            plain = folded(name)
            found = plain in self._names or plain.startswith(self._prefixes)
            if len(self._cache) < _CACHED_NAMES_MAX and len(name) <= _CACHED_NAME_BYTES_MAX:
                self._cache[name] = found
        return found


class Headers:
    """Validated end-to-end headers, in order. Immutable: an edit returns another object.

    Names passed to the methods are in lower case.
    """

    def __init__(self, fields: list[Field] | None, block: bytes | None = None) -> None:
        """Take at least one form. ``fields`` have lower-case names; in ``block`` each line starts with CRLF."""
        self._fields = fields
        self._block = block
        self._folded: bytes | None = None
        self._extra: Headers | None = None
        self._extended: Headers | None = None
        """The result of the last :meth:`plus` on a list: gRPC clients repeat their headers, and so share it."""

    def fields(self) -> list[Field]:
        """Return the headers with lower-case names. The list must not be modified."""
        fields = self._fields
        if fields is None:
            fields = self._fields = []
            for line in self.block().split(b"\r\n")[1:]:
                name, _, value = line.partition(b":")
                fields.append((name.lower(), value.strip(b" \t")))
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
            fields: list[Any] = self.fields()  # typed as tuples, the compiled loop would copy each of them
            kept = [field for field in fields if not names.includes(field[0])]
            return self if len(kept) == len(fields) else Headers(kept)
        text = self._folded_block(block)
        found = names.find_line(text)
        if found is None:
            return self
        pieces: list[bytes] = []
        end = 0
        while found is not None:
            pieces.append(block[end : found.start()])
            end = _line_end(block, found.end())
            found = names.find_line(text, end)
        pieces.append(block[end:])
        return Headers(None, b"".join(pieces))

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
            spelled, _, old = line.partition(b":")
            value = values.get(old.strip(b" \t")) if spelled.lower() == name else None
            if value is None or value:
                lines.append(line if value is None else spelled + b": " + value)
        return Headers(None, b"\r\n".join(lines))

    def with_host(self, host: bytes) -> Headers:
        """Return the headers with ``host`` as their only ``Host``, in first place."""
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
            return [field[1] for field in fields if field[0] == name or folded(field[0]) == name]
        found: list[bytes] = []
        text, wanted = self._folded_block(block), b"\r\n" + folded(name) + b":"
        at = text.find(wanted)
        while at >= 0:
            start = at + len(wanted)
            end = _line_end(block, start)
            if not exact or block[at + 2 : start - 1].lower() == name:
                found.append(block[start:end].strip(b" \t"))
            at = text.find(wanted, end)
        return found

    def _folded_block(self, block: bytes) -> bytes:
        if self._folded is None:
            self._folded = block.translate(_FOLD)
        return self._folded


def headers_of(fields: Iterable[Field]) -> Headers:
    """Return headers in both forms, to be added to messages. HTTP/1.1 keeps the case of their names."""
    given = list(fields)
    return Headers([(name.lower(), value) for name, value in given], _block_of(given))


def _block_of(fields: list[Field]) -> bytes:
    pieces: list[bytes] = []
    every: list[Any] = fields  # as above
    for field in every:
        pieces += (b"\r\n", field[0], b": ", field[1])
    return b"".join(pieces)


def _line_end(block: bytes, start: int) -> int:
    end = block.find(b"\r\n", start)
    return end if end >= 0 else len(block)


NO_HEADERS: Final = headers_of(())
_HOST: Final = HeaderNames((b"host",))
