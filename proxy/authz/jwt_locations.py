"""Where requests have their tokens, and how the tokens are taken out before the app gets a request.

Source: RFC 6750 (bearer tokens).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any
from urllib.parse import unquote_to_bytes

from proxy.authz.request import Request
from raftstate.model.jwt import TokenLocation

Field = tuple[bytes, bytes]


class HeadEdit:
    """What is changed in a request's head before the app gets it."""

    def __init__(self, made: frozenset[bytes]) -> None:
        self.made = made
        """Fields that only sidecars may set: their names, with ``-`` for ``_``."""
        self.replaced: dict[Field, bytes] = {}
        """Fields that had the token, each with its new value; empty: it is dropped."""
        self.parameters: list[bytes] = []
        """Query parameters that are dropped."""
        self.added: list[Field] = []
        self._given: Sequence[Field] | None = None
        """The fields that were changed last: equal heads share theirs."""
        self._changed: list[Field] = []
        self._lines: list[bytes] = []

    def fields(self, fields: Sequence[Field]) -> list[Field]:
        """Return the request's fields as they are sent on. The list must not be changed."""
        if fields is not self._given:
            self._changed, self._lines = self._change(fields), []
            self._given = fields
        return self._changed

    def lines(self, fields: Sequence[Field]) -> list[bytes]:
        """Return the same as lines of HTTP/1.1, without line ends."""
        changed = self.fields(fields)
        if not self._lines:
            self._lines = [name + b": " + value for name, value in changed]
        return self._lines

    def _change(self, fields: Sequence[Field]) -> list[Field]:
        kept: list[Field] = []
        given: Any = fields  # typed as tuples, the compiled loop would copy each of them
        for field in given:
            value = self.replaced.get((field[0], field[1]))
            if value is None:
                if not self.made or field[0].replace(b"_", b"-") not in self.made:
                    kept.append(field)
            elif value:
                kept.append((field[0], value))
        return kept + self.added

    def target(self, target: bytes) -> bytes:
        """Return the request's target as it is sent on."""
        path, mark, query = target.partition(b"?")
        if not mark or not self.parameters:
            return target
        kept = [part for part in query.split(b"&") if _parameter_name(part) not in self.parameters]
        return path + mark + b"&".join(kept) if kept else path


class Place:
    """A place in which requests may have their token."""

    def __init__(self, location: TokenLocation) -> None:
        self.kind = ""
        self.name = b""
        self.prefix = b""
        self.forward = False
        if location.header is not None:
            self.kind, self.name = "header", location.header.name.lower().encode()
            self.prefix, self.forward = location.header.value_prefix.lower().encode(), location.header.forward
        elif location.query_param is not None:
            self.kind, self.name = "parameter", location.query_param.name.encode()
            self.forward = location.query_param.forward
        elif location.cookie is not None:
            self.kind, self.name, self.forward = "cookie", location.cookie.name.encode(), location.cookie.forward

    def described(self) -> str:
        """Return how a client sends a token here."""
        name = self.name.decode("latin-1")
        if self.kind == "header":
            return f"{name.title()}: {self.prefix.decode('latin-1').title()}TOKEN"
        return f"the {'query parameter' if self.kind == 'parameter' else 'cookie'} {name}"

    def find(self, request: Request) -> list[bytes]:
        """Return the tokens that a request has here."""
        if self.kind == "parameter":
            return self._in_query(request.target)
        found: list[bytes] = []
        headers: Any = request.headers  # as above
        for field in headers:
            if self.kind == "header":
                if field[0] == self.name:
                    value: bytes = field[1]
                    size = len(self.prefix)
                    if not size:
                        found.append(value.strip())
                    elif value[:size].lower() == self.prefix:
                        found.append(value[size:].strip())
            elif field[0] == b"cookie":
                found += [part[1] for part in _cookies(field[1]) if part[0] == self.name]
        return [one for one in found if one]

    def _in_query(self, target: str) -> list[bytes]:
        if "?" not in target:
            return []
        parts = target.partition("?")[2].encode("latin-1").split(b"&")
        found = [unquote_to_bytes(part.partition(b"=")[2]) for part in parts if _parameter_name(part) == self.name]
        return [one for one in found if one]

    def remove(self, request: Request, edit: HeadEdit) -> None:
        """Have the token taken out."""
        if self.kind == "parameter":
            edit.parameters.append(self.name)
            return
        headers: Any = request.headers
        for field in headers:
            name: bytes = field[0]
            value: bytes = field[1]
            if self.kind == "header":
                if name == self.name and value[: len(self.prefix)].lower() == self.prefix:
                    edit.replaced[name, value] = b""
            elif name == b"cookie":
                kept = [part for part in value.split(b";") if part.partition(b"=")[0].strip() != self.name]
                edit.replaced[name, value] = b";".join(kept).strip()


def _cookies(value: bytes) -> list[Field]:
    found: list[Field] = []
    for part in value.split(b";"):
        name, _, text = part.partition(b"=")
        found.append((name.strip(), text.strip().strip(b'"')))
    return found


def _parameter_name(part: bytes) -> bytes:
    name = part.partition(b"=")[0]
    return unquote_to_bytes(name) if b"%" in name else name
