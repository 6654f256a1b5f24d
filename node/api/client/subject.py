"""What the methods in `subjects/` are built from."""

import socket
import urllib.parse
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import IO, Any, cast
lazy import locale

from node.api.client.response import Response
from raftstate.user_errors import UsageError

FEDERATION_CHANGE_S = 30.0
"""How long a join, a promotion or the start of replication may wait for other datacenters."""
LARGE_RECORD_S = 300.0
"""Reading or judging all recorded calls of a large site, in turns with the other requests."""
IDENTITY_PROVIDER_S = 30.0
"""How long a login, or the validation of an auth method, may wait for the identity provider."""

Params = Mapping[str, str] | Sequence[tuple[str, str]]
"""Query parameters; a sequence of pairs if a name can repeat."""
Body = Mapping[str, Any]
"""A JSON object that is sent."""
OnConnect = Callable[[socket.socket], None] | None
"""Receives a request's socket before the request is sent."""


class Sender(ABC):
    """Sends requests. `ApiClient` implements and documents the methods."""

    @abstractmethod
    def get(
        self,
        path: str,
        params: Params = (),
        *,
        allow_404: bool = False,
        accepted: tuple[int, ...] = (),
        blocking_wait_s: float = 0.0,
        into: IO[bytes] | None = None,
    ) -> Response[Any]:
        """Send a GET."""

    @abstractmethod
    def put(self, path: str, body: Any = None, params: Params = (), *, takes_s: float = 0.0) -> Response[Any]:
        """Send a PUT."""

    @abstractmethod
    def write(
        self,
        method: str,
        path: str,
        body: Any = None,
        params: Params = (),
        *,
        allow_404: bool = False,
        once: bool = False,
        takes_s: float = 0.0,
    ) -> Response[Any]:
        """Send any write."""

    @abstractmethod
    def read_stream(
        self, path: str, params: Params = (), *, idle_timeout_s: float | None = 60.0, on_connect: OnConnect = None
    ) -> Iterator[bytes]:
        """Stream the body of a GET."""

    @abstractmethod
    def put_stream(
        self, path: str, blocks: Iterator[bytes], *, idle_timeout_s: float = 120.0, on_connect: OnConnect = None
    ) -> Response[Any]:
        """Stream the body of a PUT."""

    def report_filtered(self, response: Response[Any], *, is_empty: bool) -> None:  # noqa: B027
        """Tell the user if ACLs hide results. Only a command's client has a user to tell."""


class Read[T]:
    """A GET that has not been sent yet. Each method sends it, and raises UserFacingError."""

    def __init__(self, sender: Sender, path: str, params: Params = ()) -> None:
        self._sender = sender
        self.path = path
        self.params = _pairs(params)

    def fetch(self, *, accepted: tuple[int, ...] = (), takes_s: float = 0.0) -> T:
        """Return the result. ``accepted`` are further statuses that come with one."""
        return self.send(accepted=accepted, takes_s=takes_s).json()

    def find(self, absent: tuple[int, ...] = (404,)) -> T | None:
        """Return the result, or None if the status is one of ``absent``."""
        response = self.send(accepted=absent)
        return response.json() if response.status == 200 else None

    def rows(self, *, allow_404: bool = False) -> T:
        """Return a listing, and report it if ACLs hide rows. With ``allow_404``, a 404 is an empty list."""
        response = self.send(accepted=(404,) if allow_404 else ())
        rows = response.json() if response.status == 200 else cast("T", [])
        self._sender.report_filtered(response, is_empty=not rows)
        return rows

    def visible(self) -> T:
        """Like `rows`, for a command that goes on even if ACLs hide all of them."""
        response = self.send()
        self._sender.report_filtered(response, is_empty=False)
        return response.json()

    def download(self, file: IO[bytes], *, accepted: tuple[int, ...] = ()) -> Response[T]:
        """Write a result of any size to a file, and return the response without it."""
        return self._sender.get(self.path, self.params, accepted=accepted, into=file)

    def send(self, params: Params = (), *, accepted: tuple[int, ...] = (), takes_s: float = 0.0) -> Response[T]:
        """Return the whole response. ``params`` are added, such as those of a blocking query.

        ``takes_s`` is how long the agent may block or wait for others; it is added to the timeout.
        """
        all_params = self.params + _pairs(params)
        return self._sender.get(self.path, all_params, accepted=accepted, blocking_wait_s=takes_s)


class Subject:
    """The routes of one subject."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender

    def _read(self, path: str, params: Params = ()) -> Read[Any]:
        return Read(self._sender, path, params)

    def _call(self, method: str, path: str, body: Any = None, params: Params = (), *, takes_s: float = 0.0) -> Any:
        """Send a write, and return its decoded result."""
        return self._sender.write(method, path, body, params, takes_s=takes_s).json()


def quote(part: str) -> str:
    """Encode one segment of a path; ids may hold any character."""
    return urllib.parse.quote(part, safe="", errors="surrogateescape")


def require_utf8(text: str) -> None:
    """Raise UsageError if a key or name that is to be written is not UTF-8.

    Python decodes arguments as UTF-8 in every locale, and keeps any other byte as a lone surrogate (PEP 383). A name
    that was typed in Latin-1 would be stored as another name. The message omits the text, which may be a secret.
    """
    try:
        text.encode()
    except UnicodeEncodeError:
        raise UsageError(
            f"cannot write a key or name that is not valid UTF-8. The locale is {locale.setlocale(locale.LC_CTYPE)}: "
            "use UTF-8 in the terminal or script, or set PYTHONUTF8=0 to convert from the locale's encoding"
        ) from None


def switches(value: str = "", **is_set: bool) -> dict[str, str]:
    """Return the query parameters that are set, each with ``value``."""
    return {name: value for name in is_set if is_set[name]}


def _pairs(params: Params) -> list[tuple[str, str]]:
    return list(params.items() if isinstance(params, Mapping) else params)
