"""Addresses that a test can call, and a small HTTP client for them."""

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPMessage
from json import dumps, loads
from typing import Any, override

Observer = Callable[[str, str], Callable[[int | None], None]]
"""It is told a request's method and path. It returns a function that takes the status, or None without a response."""


def unobserved(method: str, path: str) -> Callable[[int | None], None]:
    return lambda status: None


@dataclass(frozen=True)
class Response:
    """An HTTP response."""

    status: int
    body: bytes
    headers: HTTPMessage = field(repr=False)

    @property
    def text(self) -> str:
        return self.body.decode(errors="replace")

    def json(self) -> Any:
        return loads(self.body)


@dataclass(frozen=True)
class Endpoint:
    """A TCP address. As a string, it is ``HOST:PORT``."""

    host: str
    port: int
    default_headers: Mapping[str, str] = field(default_factory=dict, repr=False, compare=False)
    observe: Observer = field(default=unobserved, repr=False, compare=False)

    @classmethod
    def parse(cls, address: str, default_headers: Mapping[str, str] | None = None) -> Endpoint:
        host, _, port = address.rpartition(":")
        return cls(host.strip("[]"), int(port), default_headers or {})

    @override
    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def url(self, path: str = "/") -> str:
        """Return the HTTP URL of a path."""
        return f"http://{self}/{path.removeprefix('/')}"

    def get(self, path: str = "/", *, headers: Mapping[str, str] | None = None, timeout: float = 10) -> Response:
        """Send a GET request; see `request`."""
        return self.request("GET", path, headers=headers, timeout=timeout)

    def request(
        self,
        method: str,
        path: str = "/",
        body: bytes | str | None = None,
        *,
        json: object = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = 10,
    ) -> Response:
        """Send a request on a new connection, and return the response whatever its status.

        ``timeout`` is in seconds. Raises OSError or HTTPException if there is no complete response.
        """
        sent = {**self.default_headers, **(headers or {})}
        if json is not None:
            body = dumps(json)
            sent.setdefault("Content-Type", "application/json")
        if isinstance(body, str):
            body = body.encode()
        path = f"/{path.removeprefix('/')}"
        finish = self.observe(method, path)
        status = None
        try:
            with closing(HTTPConnection(self.host, self.port, timeout=timeout)) as connection:
                connection.request(method, path, body, sent)
                with connection.getresponse() as response:
                    content = response.read()
                    status = response.status
                    return Response(status, content, response.headers)
        finally:
            finish(status)
