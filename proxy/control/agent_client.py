"""The HTTP/1.1 client with which a sidecar calls its agent.

aiohttp is not used, because it would add a quarter to the time of a sidecar's imports, and several MiB to its memory.
Everything here raises OSError.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import closing, suppress

import msgspec

from proxy.http_client.agent_messages import HttpError, ResponseParser, request_head

CONNECT_TIMEOUT_S = 5.0
IDLE_TIMEOUT_S = 30.0
"""The agent sends a line on a stream every few seconds. A connection that is silent for this long counts as dead."""
CONNECTIONS_MAX = 100
"""For requests other than the stream. An application may send many DNS queries at once."""
IDLE_CONNECTIONS_MAX = 4
READ_BYTES = 256 * 1024
HEAD_BYTES_MAX = 64 * 1024
BODY_BYTES_MAX = 1024 * 1024
"""Of a response that is not a stream."""
REDIRECTS_MAX = 5
_REDIRECTS = (307, 308)
_CLOSED = "the connection was closed unexpectedly"

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class AgentEndpoint(msgspec.Struct, frozen=True):
    """How to reach the agent's HTTP API."""

    connect: Callable[[], Awaitable[Streams]]
    host: str
    """The value of the ``Host`` header."""
    prefix: str
    """The part of a path before ``/v1``."""
    redirected: Callable[[str, str], AgentEndpoint | None]
    """Given a path and a ``Location``, returns where the API has moved; None if it is unsafe to follow."""
    credentials: Mapping[str, str]
    """The authentication headers."""
    has_token: bool


class Response(ResponseParser):
    """A response that is being received. It owns its connection."""

    def __init__(self, streams: Streams) -> None:
        super().__init__(HEAD_BYTES_MAX)
        self.streams = streams

    async def read_head(self) -> None:
        """Wait for the status and the headers."""
        while not self.status:
            await self._receive()

    async def blocks(self) -> AsyncIterator[bytes]:
        """Yield the body as it arrives."""
        while self._blocks or not self._is_complete:
            if self._blocks:
                yield self._blocks.popleft()
            else:
                await self._receive()

    async def read(self) -> bytes:
        """Return the whole body."""
        while not self._is_complete:
            if sum(map(len, self._blocks)) > BODY_BYTES_MAX:
                raise ConnectionError("the response is too large")
            await self._receive()
        return b"".join(self._blocks)

    def close(self) -> None:
        """Close the connection at once."""
        _close(self.streams)

    async def _receive(self) -> None:
        async with asyncio.timeout(IDLE_TIMEOUT_S):
            data = await self.streams[0].read(READ_BYTES)
        try:
            self.feed(data)
        except HttpError:
            if data:
                raise
            raise ConnectionError(_CLOSED) from None


class AgentClient:
    """The connections of one sidecar to its agent."""

    def __init__(self, endpoint: AgentEndpoint) -> None:
        self._endpoint = endpoint
        self._idle: list[Streams] = []
        self._stream: Response | None = None
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self._is_closed = False

    async def post(self, path: str, headers: Mapping[str, str], body: bytes) -> Response:
        """Open the stream on a new connection, and return the response with its body unread."""
        self._close_idle()  # a new stream often means a new agent
        self._stream = await self._send_on_new("POST", path, headers, body)
        return self._stream

    async def put(self, path: str, headers: Mapping[str, str], body: bytes) -> tuple[int, bytes]:
        """Send a request that is safe to repeat, and return the status and the body of its response."""
        async with self._slots:
            response = await self._send_on_idle("PUT", path, headers, body)
            response = response or await self._send_on_new("PUT", path, headers, body)
            try:
                return response.status, await response.read()
            finally:
                self._release(response)

    def close(self) -> None:
        """Close the stream and the idle connections, and the others when their responses end."""
        self._is_closed = True
        if self._stream is not None:
            self._stream.close()
        self._close_idle()

    def _close_idle(self) -> None:
        while self._idle:
            _close(self._idle.pop())

    async def _send_on_idle(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> Response | None:
        """Return None if there is no idle connection, or if the agent has closed it."""
        if self._idle:
            with suppress(OSError):
                return await _exchange(self._idle.pop(), self._encode(method, path, headers, body))
        return None

    async def _send_on_new(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> Response:
        """If a proxy in front of the agent redirects the request, later ones go to the new address too."""
        for _ in range(REDIRECTS_MAX + 1):
            endpoint = self._endpoint
            request = self._encode(method, path, headers, body)
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                streams = await endpoint.connect()
            response = await _exchange(streams, request)
            if response.status not in _REDIRECTS:
                return response
            with closing(response):
                moved = endpoint.redirected(path, response.headers.get("location", ""))
            if moved is None:
                raise ConnectionError("it redirects to another host or path")
            self._endpoint = moved
        raise ConnectionError(f"it redirects more than {REDIRECTS_MAX} times")

    def _encode(self, method: str, path: str, headers: Mapping[str, str], body: bytes) -> bytes:
        endpoint = self._endpoint
        fields = {"Host": endpoint.host, **headers, **endpoint.credentials, "Content-Length": str(len(body))}
        return request_head(method, endpoint.prefix + path, fields).encode() + body

    def _release(self, response: Response) -> None:
        if response.is_reusable and len(self._idle) < IDLE_CONNECTIONS_MAX and not self._is_closed:
            self._idle.append(response.streams)
        else:
            response.close()


async def _exchange(streams: Streams, request: bytes) -> Response:
    response = Response(streams)
    try:
        if streams[1].is_closing():
            raise ConnectionError(_CLOSED)
        streams[1].write(request)
        await response.read_head()
    except BaseException:
        response.close()
        raise
    return response


def _close(streams: Streams) -> None:
    streams[1].transport.abort()  # a TLS shutdown would wait for the agent
