"""The log of API requests: failures and input warnings at level warning, every request at level debug.

Some clients discard error responses, so the log may be the only place where a rejected registration shows.
Query strings, headers and bodies are never logged, because they can contain secrets.
"""

import logging
import re
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec

from node.api.http.requests.redaction import without_private_keys
from proxy.logs.formats import escape_unprintable

log = logging.getLogger("lictor.http")

WINDOW_S = 60.0
LINES_PER_WINDOW = 30
"""The limit applies per route, so that a client that floods one route cannot hide failures on the others."""
TEXT_CHARS_MAX = 500
HIDDEN = "<hidden>"

_REGISTRATIONS = frozenset({"/v1/agent/service/register", "/v1/agent/check/register", "/v1/catalog/register"})
_TOKEN_PATHS = ("/v1/acl/", "/v1/agent/token/")
"""Path prefixes under which a token's secret may appear in the path or in an error."""
_UUID_OR_QUOTED = re.compile(r"""[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}|(?<!\w)'[^']*'|"[^"]*\"""")
_PERMISSION = re.compile(r"'(?:acl|agent|operator):(?:read|write)'")
_URL_CREDENTIALS = re.compile(r"""(?<=://)[^\s'"]*(?=@)|(?<=\w\?)[^\s'"]+""")


class Exchange(NamedTuple):
    """A request and the status of its response."""

    method: str
    path: str
    """Without the query string."""
    route: str
    """The route's pattern, such as ``/v1/kv/{key}``."""
    peer: str
    status: int
    body: bytes = b""
    """The request's body. Only the name of the registered service, check or node is logged."""

    @property
    def failed(self) -> bool:
        """Whether the status is an error. A missing key, an unhealthy service or an unready node is not."""
        if (self.path, self.status) == ("/v1/status/ready", 429):
            return False
        if self.method == "GET" and self.path.startswith("/v1/agent/health/") and self.status in (429, 503):
            return False
        return self.status >= 400 and (self.method, self.status) != ("GET", 404)


class _Window(msgspec.Struct):
    """What was logged for one route in `WINDOW_S`."""

    expires_at: float
    lines: set[str] = msgspec.field(default_factory=set)
    suppressed: int = 0


def logs_every_request() -> bool:
    """Whether requests that succeed are logged. Check this before building an `Exchange`."""
    return log.isEnabledFor(logging.DEBUG)


class RequestLog:
    """Writes the log of one API. Warnings are rate-limited, and a repeated line is logged once per window."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._windows: dict[str, _Window] = {}

    def record(self, exchange: Exchange, reason: str = "", warnings: Iterable[str] = ()) -> None:
        """Log a request. ``reason`` is the text of an error response."""
        request = _describe(exchange)
        for warning in warnings:
            self._warn(exchange.route, f"{request}: {sanitized(exchange.path, warning)}")
        if exchange.failed:
            outcome = f"{request} failed with status {exchange.status}"
            self._warn(exchange.route, f"{outcome}: {sanitized(exchange.path, reason)}" if reason else outcome)
        else:
            log.debug("%s: status %d", request, exchange.status)

    def record_rejected_connection(self, peer: str, status: int, reason: str) -> None:
        """Log a connection that was closed with an error before a whole request was read."""
        self._warn("", f"connection from {peer} rejected with status {status}: {sanitized('', reason)}")

    def _warn(self, route: str, line: str) -> None:
        window = self._window(route)
        if line in window.lines or len(window.lines) >= LINES_PER_WINDOW:
            window.suppressed += 1
            log.debug("%s", line)
            return
        window.lines.add(line)
        log.warning("%s", line)
        if len(window.lines) == LINES_PER_WINDOW:
            log.warning(
                "too many warnings for %s: more are logged at level debug for up to a minute", _route_label(route)
            )

    def _window(self, route: str) -> _Window:
        window = self._windows.get(route)
        now = self._clock()
        if window is None or window.expires_at <= now:
            if window is not None and window.suppressed:
                log.warning("%d earlier warnings for %s were suppressed", window.suppressed, _route_label(route))
            window = _Window(now + WINDOW_S)
            self._windows[route] = window
        return window


def _route_label(route: str) -> str:
    return route or "connections"


def loggable_path(exchange: Exchange) -> str:
    """Return a request's path, shortened, and without the parts that may be secret."""
    path = without_private_keys(exchange.path)
    if path.startswith(_TOKEN_PATHS):
        path = exchange.route if exchange.route.startswith("/") else "/".join([*path.split("/")[:3], HIDDEN])
    return escape_unprintable(path[:TEXT_CHARS_MAX])


def _describe(exchange: Exchange) -> str:
    name = _registered_name(exchange.body) if exchange.route in _REGISTRATIONS else ""
    subject = f" ({without_private_keys(name)[:80]!r})" if name else ""
    return escape_unprintable(f"{exchange.method[:20]} {loggable_path(exchange)}{subject} from {exchange.peer}")


def sanitized(path: str, text: str) -> str:
    """Return a message on one line, shortened, and without the parts that may be secret."""
    text = _URL_CREDENTIALS.sub(HIDDEN, without_private_keys(text.strip()[: 4 * TEXT_CHARS_MAX]))
    if path.startswith(_TOKEN_PATHS):
        text = _UUID_OR_QUOTED.sub(lambda match: match[0] if _PERMISSION.fullmatch(match[0]) else HIDDEN, text)
    return escape_unprintable(text[:TEXT_CHARS_MAX])


def _registered_name(body: bytes) -> str:
    """Return the name of the service, check or node in a registration, or an empty string."""
    try:
        value = msgspec.json.decode(body)
    except ValueError, RecursionError:
        return ""
    names = (
        json_field(json_field(value, "service"), "service"),
        json_field(value, "name"),
        json_field(value, "node"),
    )
    return next((name for name in names if isinstance(name, str) and name), "")


def json_field(value: Any, name: str) -> Any:
    """Return a field of a JSON object, in any case; None if there is none. ``name`` must be in lower case."""
    return (
        next((item for key, item in value.items() if key.lower() == name), None) if isinstance(value, dict) else None
    )
