"""What the HTTP and gRPC protocols share: the question to a server, and the edits that its approval makes."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple
from urllib.parse import quote_from_bytes, unquote_to_bytes

from proxy.http.exchange import Exchange
from proxy.message.headers import Field, HeaderNames, Headers, headers_of
from raftstate.model.proxy.sidecar import SidecarSelf

_PROTECTED = HeaderNames(
    (
        b"host", b"connection", b"content-length", b"transfer-encoding", b"upgrade", b"te", b"trailer", b"keep-alive",
        b"proxy-connection", b"expect", b"x-forwarded-client-cert",
    ),
    prefixes=(b"x-envoy-", b"x-lictor-"),
)  # fmt: skip
"""Headers that control message framing or the proxies, or identify the caller."""


class Check(NamedTuple):
    """A request that is to be authorized."""

    exchange: Exchange
    headers: Headers
    """The request's headers, with ``X-Forwarded-Client-Cert`` and ``X-Forwarded-Proto``."""
    source_uri: str
    """The caller's SPIFFE ID; empty for a plaintext caller."""
    destination_uri: str
    destination: SidecarSelf


class Denied(NamedTuple):
    """The response for a caller that the server denies."""

    status: int
    headers: list[Field]
    body: bytes


class Action(IntEnum):
    """How a server's header combines with the app's. The numbers are those of Envoy's ``HeaderAppendAction``."""

    APPEND = 0
    ADD_IF_ABSENT = 1
    OVERWRITE_OR_ADD = 2
    OVERWRITE_IF_EXISTS = 3


@dataclass
class Allowed:
    """The server's edits to a request that it allows."""

    set_headers: list[Field] = field(default_factory=list)
    added_headers: list[Field] = field(default_factory=list)
    extended_headers: list[Field] = field(default_factory=list)
    """Unlike added headers, these are joined to the existing value."""
    removed_headers: list[bytes] = field(default_factory=list)
    response_headers: list[tuple[Action, Field]] = field(default_factory=list)
    set_parameters: list[Field] = field(default_factory=list)
    removed_parameters: list[bytes] = field(default_factory=list)

    def edited_headers(self, headers: Headers) -> Headers:
        """Return the request's headers with the edits."""
        replacements = dict(unprotected(self.set_headers))
        added = headers_of([*replacements.items(), *unprotected(self.added_headers)])
        removed = HeaderNames(name for name in self.removed_headers if not _PROTECTED.includes(name))
        headers = headers.without(HeaderNames(replacements)).plus(added)
        for name, value in unprotected(self.extended_headers):
            headers = _with_header(headers, name, _join(name, [*headers.values(name), value]))
        return headers.without(removed)

    def edited_response(self, headers: Headers) -> Headers:
        """Return the response's headers with the edits."""
        for action, (name, value) in self.response_headers:
            if _PROTECTED.includes(name):
                continue
            conditional = Action.OVERWRITE_IF_EXISTS if headers.values(name) else Action.ADD_IF_ABSENT
            if action is Action.APPEND:
                headers = headers.plus(headers_of([(name, value)]))
            elif action in (Action.OVERWRITE_OR_ADD, conditional):
                headers = _with_header(headers, name, value)
        return headers

    def edited_target(self, target: bytes) -> bytes:
        """Return the request's target with the edits to its query."""
        names = {*self.removed_parameters, *dict(self.set_parameters)}
        if not names:
            return target
        path, _, query = target.partition(b"?")
        parts = [
            part for part in query.split(b"&") if part and unquote_to_bytes(part.partition(b"=")[0]) not in names
        ]
        for name, value in self.set_parameters:
            if name not in self.removed_parameters:
                parts.append(f"{quote_from_bytes(name, '%')}={quote_from_bytes(value, '%')}".encode())
        return path + b"?" + b"&".join(parts) if parts else path


def unprotected(fields: Iterable[Field]) -> list[Field]:
    """Return the headers that may be copied to another message."""
    return [(name, value) for name, value in fields if not _PROTECTED.includes(name)]


def joined(headers: Headers) -> dict[bytes, bytes]:
    """Return one value for each header name, so that a server cannot overlook a repeated header."""
    values: dict[bytes, list[bytes]] = {}
    for name, value in headers.fields():
        values.setdefault(name, []).append(value)
    return {name: _join(name, items) for name, items in values.items()}


def _join(name: bytes, values: list[bytes]) -> bytes:
    return (b"; " if name == b"cookie" else b",").join(values)


def _with_header(headers: Headers, name: bytes, value: bytes) -> Headers:
    return headers.without(HeaderNames([name])).plus(headers_of([(name, value)]))
