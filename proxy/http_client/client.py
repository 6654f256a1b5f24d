"""Sends HTTP requests under a `Policy`."""

import asyncio
import math
import socket
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Self, override

import msgspec
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from proxy.http_client.errors import (
    ConnectTimedOut,
    InvalidRequest,
    NotSent,
    ProxyRefused,
    RequestFailed,
    TimedOut,
    TooLarge,
    UntrustedCertificate,
)
from proxy.http_client.policy import Policy
from proxy.net.light_aiohttp import aiohttp
from proxy.net.os_errors import reason_of
from proxy.net.tls_client import tls_client_context
from raftstate.lookups import ip_of, resolve

Headers = Mapping[str, str] | Sequence[tuple[str, str]]
type StreamedResponse = aiohttp.ClientResponse


class HttpResponse(msgspec.Struct, frozen=True):
    """A complete response, of any status."""

    status: int
    headers: CIMultiDictProxy[str]
    body: bytes


class Resolver(aiohttp.abc.AbstractResolver):
    """Gives aiohttp the addresses from `raftstate.lookups`, of both families."""

    def __init__(self, *, is_server: bool = False) -> None:
        self._is_server = is_server

    @override
    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[aiohttp.abc.ResolveResult]:
        addresses = await resolve(host, port, is_server=self._is_server, flags=socket.AI_ADDRCONFIG)
        return [
            {
                "hostname": host,
                "host": ip_of(address),
                "port": port,
                "family": address[0],
                "proto": socket.IPPROTO_TCP,
                "flags": socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
            }
            for address in addresses
        ]

    @override
    async def close(self) -> None:
        pass


class HttpClient:
    """A pool of connections, which opens with the first request. It keeps no cookies."""

    def __init__(self, headers: Headers = (), *, connections_max: int = 100) -> None:
        """``headers`` are sent with every request. A ``connections_max`` of 0 sets no limit."""
        self._headers = headers
        self._connections_max = connections_max
        self._session: aiohttp.ClientSession | None = None
        self._system_tls: ssl.SSLContext | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        if self._session is not None:
            await self._session.close()

    async def request(
        self, method: str, url: str | URL, policy: Policy, headers: Headers = (), body: bytes | None = None
    ) -> HttpResponse:
        """Send a request, and read the whole response. Raises RequestFailed."""
        async with self.stream(method, url, policy, headers, body) as response:
            return HttpResponse(response.status, response.headers, await read_body(response, policy))

    @asynccontextmanager
    async def stream(
        self, method: str, url: str | URL, policy: Policy, headers: Headers = (), body: bytes | None = None
    ) -> AsyncIterator[StreamedResponse]:
        """Send a request, and yield the response with its body unread. Raises RequestFailed, also while it is read.

        The size limit applies only to `read_body`.
        """
        request_headers = CIMultiDict[str](headers)
        if not policy.accepts_compression:
            request_headers.setdefault("Accept-Encoding", "identity")
        may_repeat = method == "GET" or policy.repeats_writes
        try:
            target = URL(url)
            is_https = target.scheme == "https"
            tls = policy.tls
            if tls is None and is_https:
                tls = await self._load_system_tls()
            async with self._open_session().request(
                method,
                target,
                headers=request_headers,
                data=body,
                ssl=tls or True,
                server_hostname=policy.server_name if policy.server_name and is_https else None,
                proxy=policy.proxy_for(target),
                timeout=_timeouts(policy),
                allow_redirects=policy.follows_redirects,
                auto_decompress=policy.accepts_compression,
                middlewares=() if may_repeat else (_without_retry,),
            ) as response:
                yield response
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise _failure(error, policy) from None

    def _open_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=self._connections_max, resolver=Resolver()),
                headers=self._headers,
                cookie_jar=aiohttp.DummyCookieJar(),
            )
        return self._session

    async def _load_system_tls(self) -> ssl.SSLContext:
        if self._system_tls is None:
            self._system_tls = await asyncio.to_thread(tls_client_context)
        return self._system_tls


async def read_body(response: StreamedResponse, policy: Policy) -> bytes:
    """Read a body within `HttpClient.stream`. Raises TooLarge."""
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > policy.response_bytes_max:
            raise TooLarge(f"responded with more than {policy.response_bytes_max} bytes")
    return bytes(body)


def _timeouts(policy: Policy) -> aiohttp.ClientTimeout:
    """Left to itself, aiohttp takes 0 for no timeout, and rounds long timeouts up to whole seconds."""
    total_s = max(policy.timeout_s, 0.001)
    return aiohttp.ClientTimeout(total=total_s, sock_connect=policy.connect_timeout_s, ceil_threshold=math.inf)


async def _without_retry(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> StreamedResponse:
    """Hide from aiohttp the errors after which it would repeat a request."""
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise RequestFailed(reason_of(error)) from None


def _failure(error: Exception, policy: Policy) -> RequestFailed:
    reason = reason_of(error.__cause__ or error)
    match error:
        case aiohttp.ClientHttpProxyError():  # its text would include the proxy's password
            return ProxyRefused(error.status)
        case aiohttp.ClientResponseError():  # its text would include the URL's query
            return RequestFailed(f"invalid response: {error.message or type(error).__name__}")
        case aiohttp.ClientConnectorCertificateError():
            return UntrustedCertificate(reason_of(error.certificate_error))
        case aiohttp.ClientProxyConnectionError():
            return NotSent(f"cannot connect to the proxy {error.host}:{error.port}: {reason}")
        case aiohttp.ClientConnectorError():
            return NotSent(reason)
        case aiohttp.ConnectionTimeoutError():
            return ConnectTimedOut(f"did not respond within {policy.connect_timeout_s or policy.timeout_s:g} s")
        case TimeoutError():
            return TimedOut(f"did not respond within {policy.timeout_s:g} s")
        case ValueError():
            return InvalidRequest(reason)
    return RequestFailed(reason)
