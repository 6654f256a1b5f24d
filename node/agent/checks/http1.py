"""The HTTP/1.1 client for health checks.

A check only needs the status and the end of the body. So, like Consul's client, this one accepts responses that
stricter clients reject: long, numerous or malformed headers, repeated Content-Length, and a body after HEAD.
"""

import asyncio
import base64
import contextlib
import re
import ssl
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple
from urllib.parse import unquote, urljoin

from node.agent.checks.connections import SYSTEM_TLS, CheckTls, open_connection
from node.agent.checks.resolving import Resolve, all_addresses
from node.agent.checks.tail import Tail
from node.config.definitions.check_targets import Target, parse_url
from raftstate.model.values.address import host_port

HEAD_BYTES_MAX = 10 * 1024 * 1024
LINE_BYTES_MAX = 1024 * 1024
BODY_WAIT_S = 1.0
"""The body is truncated after this time. Only the status determines the result."""
READ_BYTES = 65536
REDIRECTS_MAX = 10
_HEADER_NAME = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_METHODS_WITH_BODY = ("POST", "PUT", "PATCH")
"""They get a Content-Length even without a body, as in Go. Some servers otherwise respond with 411."""
_SAME_HOST_HEADERS = frozenset({"host", "authorization", "cookie"})
"""Headers that are not sent to another host after a redirect."""
_CERTIFICATE_REJECTIONS = (400, 401, 403, 404, 495)
"""For a certificate from an unknown CA, nginx responds with 400 or 495, and Kubernetes' API server with 401."""


class Response(NamedTuple):
    """The parts of a response that a check needs."""

    status: int
    reason: str
    location: str
    body: bytes


async def request(
    method: str,
    url: str,
    headers: Mapping[str, Sequence[str]],
    body: bytes,
    *,
    context: Callable[[CheckTls], ssl.SSLContext],
    tls: CheckTls = SYSTEM_TLS,
    server_name: str = "",
    redirects: bool = True,
    body_max: int = 4096,
    resolve: Resolve = all_addresses,
) -> Response:
    """Send a request, follow redirects, and return the final response.

    ``context`` makes a TLS context of ``tls`` for each https URL, and ``resolve`` resolves its host. After a redirect
    to another host, no certificate is presented. Raises OSError, ValueError.
    """
    target = parse_url(url)
    request_headers = {name.lower(): (name, tuple(values)) for name, values in headers.items()}
    referer: dict[str, tuple[str, tuple[str, ...]]] = {}

    async def exchange(offered: CheckTls) -> Response:
        head = _encode_head(method, target, referer | request_headers, body)
        secure = context(offered) if target.tls else None
        async with open_connection(resolve, target.host, target.port, secure, server_name, LINE_BYTES_MAX) as streams:
            reader, writer = streams
            writer.write(head + body)
            await writer.drain()
            return await _read_response(reader, method, body_max)

    for _ in range(REDIRECTS_MAX + 1):
        response = await (_exchange_over_tls(exchange, tls) if target.tls else exchange(tls))
        if not (redirects and response.location and response.status in (301, 302, 303, 307, 308)):
            return response
        previous = target
        target = _redirected(target, response.location)
        referer = _referer(previous, target)
        if target.host != previous.host:
            request_headers = {key: value for key, value in request_headers.items() if key not in _SAME_HOST_HEADERS}
            tls = tls.anonymous
        if response.status < 304 and method != "HEAD":
            method = "GET"
            body = b""
    raise ConnectionError(f"stopped after {REDIRECTS_MAX} redirects")


def _referer(previous: Target, target: Target) -> dict[str, tuple[str, tuple[str, ...]]]:
    """A URL may contain a secret, so it is sent neither to another host nor from HTTPS to HTTP."""
    if target.host != previous.host or (previous.tls and not target.tls):
        return {}
    url = f"{'https' if previous.tls else 'http'}://{_authority(previous)}{previous.path}"
    return {"referer": ("Referer", (url,))}


def _authority(target: Target) -> str:
    return host_port(target.host, target.port).removesuffix(":443" if target.tls else ":80")


def _redirected(target: Target, location: str) -> Target:
    """Resolve a redirect. As in Go, only a location without a host keeps the URL's credentials."""
    user = f"{target.user}@" if target.user else ""
    base = f"{'https' if target.tls else 'http'}://{user}{host_port(target.host, target.port)}{target.path}"
    return parse_url(urljoin(base, location))


async def _exchange_over_tls(exchange: Callable[[CheckTls], Awaitable[Response]], tls: CheckTls) -> Response:
    """Like `CheckTls.attempt`, but also for a server that rejects the certificate with a status."""
    response = await tls.attempt(exchange)
    if response.status in _CERTIFICATE_REJECTIONS and tls.key_pair is not None:
        with contextlib.suppress(OSError):
            anonymous_response = await exchange(tls.anonymous)
            if anonymous_response.status not in _CERTIFICATE_REJECTIONS:
                return anonymous_response
    return response


def _encode_head(
    method: str, target: Target, headers: Mapping[str, tuple[str, tuple[str, ...]]], body: bytes
) -> bytes:
    all_headers = {"host": ("Host", (_authority(target),)), **headers, "connection": ("Connection", ("close",))}
    if body or method in _METHODS_WITH_BODY:
        all_headers["content-length"] = ("Content-Length", (str(len(body)),))
    if target.user:
        user, _, password = target.user.partition(":")
        credentials = base64.b64encode(unquote(f"{user}:{password}").encode()).decode()
        all_headers.setdefault("authorization", ("Authorization", (f"Basic {credentials}",)))
    lines = [f"{method} {target.path} HTTP/1.1"]
    for name, values in all_headers.values():
        if not _HEADER_NAME.fullmatch(name) or any(char in value for value in values for char in "\r\n\0"):
            raise ValueError(f"invalid name or value of header {name[:80]!r}")
        lines += [f"{name}: {value}" for value in values]
    return ("\r\n".join(lines) + "\r\n\r\n").encode()


async def _read_response(reader: asyncio.StreamReader, method: str, body_max: int) -> Response:
    status = 100
    while status < 200:  # 1xx: another head follows
        version, _, rest = (await reader.readline()).decode("latin-1").strip().partition(" ")
        code, _, reason = rest.strip().partition(" ")
        if not version.upper().startswith("HTTP/") or not (code.isascii() and code.isdigit()):
            raise ConnectionError(f"the response is not HTTP: {version[:80]!r}")
        status = int(code[:4])
        headers = await _read_headers(reader)
    body = b"" if method == "HEAD" or status in (204, 304) else await _read_body(reader, headers, body_max)
    return Response(status, reason.strip(), headers.get("location", ""), body)


async def _read_headers(reader: asyncio.StreamReader) -> dict[str, str]:
    headers: dict[str, str] = {}
    size = 0
    while (line := await reader.readline()).strip():
        size += len(line)
        if size > HEAD_BYTES_MAX:
            raise ConnectionError(f"the response headers exceed {HEAD_BYTES_MAX} bytes")
        name, _, value = line.decode("latin-1").partition(":")
        if (key := name.strip().lower()) in ("location", "transfer-encoding", "content-length"):
            headers[key] = value.strip()
    return headers


async def _read_body(reader: asyncio.StreamReader, headers: Mapping[str, str], limit: int) -> bytes:
    """Return the tail of the body. The whole body is read, within a timeout, so that the app's writes succeed."""
    length = headers.get("content-length", "")
    chunked = "chunked" in headers.get("transfer-encoding", "").lower()
    body = Tail(limit)
    with contextlib.suppress(TimeoutError, OSError, asyncio.IncompleteReadError, ValueError):
        async with asyncio.timeout(BODY_WAIT_S):
            if chunked:
                while size := int((await reader.readline()).split(b";")[0], 16):
                    await _read(reader, size, body)
                    await reader.readline()
            else:
                has_length = length.isascii() and length.isdigit()
                await _read(reader, int(length[:18]) if has_length else sys.maxsize, body)
    return body.data


async def _read(reader: asyncio.StreamReader, size: int, into: Tail) -> None:
    """Read ``size`` bytes, or until the connection closes."""
    while size and (chunk := await reader.read(min(size, READ_BYTES))):
        into.add(chunk)
        size -= len(chunk)
