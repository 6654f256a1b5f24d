"""Where a request may carry its JWT, and how the JWT is removed before forwarding.

Source: RFC 6750 (bearer tokens).
"""

from urllib.parse import unquote_to_bytes

from proxy.authz.request import Request
from proxy.message.headers import Field, HeaderNames, Headers
from raftstate.model.rows.jwt import JwtLocation


class HeadEdit:
    """Edits to apply to a request head before it is forwarded."""

    def __init__(self) -> None:
        self.replaced: dict[bytes, dict[bytes, bytes]] = {}
        """By header name: each value that held the token, with its replacement.

        An empty replacement drops the header.
        """
        self.parameters: list[bytes] = []
        """Query parameters that are dropped."""
        self.claims: list[tuple[HeaderNames, Headers]] = []
        """For each verified token: the claim headers of its provider, and their values for this token."""

    def headers(self, headers: Headers) -> Headers:
        """Return the request's headers as they are forwarded."""
        for name, values in self.replaced.items():
            headers = headers.replacing(name, values)
        for names, _ in self.claims:
            headers = headers.without(names)
        for _, claim_headers in self.claims:
            headers = headers.plus(claim_headers)
        return headers

    def target(self, target: bytes) -> bytes:
        """Return the request's target as it is forwarded."""
        path, mark, query = target.partition(b"?")
        if not mark or not self.parameters:
            return target
        parts = [part for part in query.split(b"&") if _parameter_name(part) not in self.parameters]
        return path + mark + b"&".join(parts) if parts else path


class TokenLocation:
    """A header, query parameter or cookie that may carry a JWT."""

    def __init__(self, location: JwtLocation) -> None:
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

    def describe(self) -> str:
        """Describe how a client should send a token in this location."""
        name = self.name.decode("latin-1")
        if self.kind == "header":
            return f"{name.title()}: {self.prefix.decode('latin-1').title()}TOKEN"
        return f"the {'query parameter' if self.kind == 'parameter' else 'cookie'} {name}"

    def find(self, request: Request) -> list[bytes]:
        """Return the tokens that a request carries in this location."""
        if self.kind == "parameter":
            return self._in_query(request.target)
        tokens: list[bytes] = []
        if self.kind == "cookie":
            for value in request.headers.values(b"cookie"):
                tokens += [part[1] for part in _cookies(value) if part[0] == self.name]
        else:
            size = len(self.prefix)
            for value in request.headers.values(self.name):
                if value[:size].lower() == self.prefix:
                    tokens.append(value[size:].strip())
        return [item for item in tokens if item]

    def _in_query(self, target: str) -> list[bytes]:
        if "?" not in target:
            return []
        parts = target.partition("?")[2].encode("latin-1").split(b"&")
        tokens = [unquote_to_bytes(part.partition(b"=")[2]) for part in parts if _parameter_name(part) == self.name]
        return [item for item in tokens if item]

    def remove(self, request: Request, edit: HeadEdit) -> None:
        """Add the removal of the token to the edits."""
        if self.kind == "parameter":
            edit.parameters.append(self.name)
            return
        name = b"cookie" if self.kind == "cookie" else self.name
        replacements = edit.replaced.setdefault(name, {})
        for value in request.headers.values(name):
            if self.kind == "cookie":
                parts = replacements.get(value, value).split(b";")
                replacements[value] = b";".join(
                    [part for part in parts if part.partition(b"=")[0].strip() != self.name]
                ).strip()
            elif value[: len(self.prefix)].lower() == self.prefix:
                replacements[value] = b""


def _cookies(value: bytes) -> list[Field]:
    cookies: list[Field] = []
    for part in value.split(b";"):
        name, _, text = part.partition(b"=")
        cookies.append((name.strip(), text.strip().strip(b'"')))
    return cookies


def _parameter_name(part: bytes) -> bytes:
    name = part.partition(b"=")[0]
    return unquote_to_bytes(name) if b"%" in name else name
