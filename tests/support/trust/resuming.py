"""Third-party TLS peers on blocking sockets that resume sessions and can pause during the handshake."""

import asyncio
import contextlib
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from tests.support.promises import PATIENCE_S

TIMEOUT_S = PATIENCE_S
Meanwhile = Callable[[], Awaitable[None]]


@dataclass(frozen=True)
class Called:
    """The outcome of a third-party peer's call."""

    answer: bytes = b""
    """``b""`` when it was not let in."""
    resumed: bool = False
    session: ssl.SSLSession | None = None


def _exchange(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, incoming: ssl.MemoryBIO, outgoing: ssl.MemoryBIO
) -> Callable[[], Awaitable[None]]:
    """Return a function that flushes pending TLS output and waits for more input. It raises at EOF."""

    async def more() -> None:
        if outgoing.pending:
            writer.write(outgoing.read())
        data = await reader.read(65536)
        if not data:
            raise ConnectionError("closed")
        incoming.write(data)

    return more


async def call(
    port: int, context: ssl.SSLContext, session: ssl.SSLSession | None = None, meanwhile: Meanwhile | None = None
) -> Called:
    """Connect, send a line, read the response and close. ``meanwhile`` runs after the server's handshake messages
    have arrived and before the client replies.
    """
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing, session=session)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    more = _exchange(reader, writer, incoming, outgoing)

    answer, resumed, given = b"", False, None
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                try:
                    tls.do_handshake()
                    break
                except ssl.SSLWantReadError:
                    await more()
            resumed = bool(tls.session_reused)
            if meanwhile is not None:
                await meanwhile()
            tls.write(b"hi\n")
            while not answer.endswith(b"\n"):
                try:
                    answer += tls.read(100)
                except ssl.SSLWantReadError:
                    await more()
            given = tls.session
            with contextlib.suppress(ssl.SSLWantReadError):
                tls.unwrap()
            writer.write(outgoing.read())
            while await reader.read(65536):
                pass
    except ssl.SSLError, ConnectionError:
        pass
    finally:
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
    return Called(answer, resumed, given)


@dataclass
class Server:
    """A third-party sidecar that echoes every line."""

    context: ssl.SSLContext
    port: int = 0
    resumed: list[bool] = field(default_factory=list)
    """For each handshake that was completed, whether it was resumed."""
    heard: bytearray = field(default_factory=bytearray)
    meanwhile: Meanwhile | None = None
    """Runs once, when a client has said that it wants a handshake and has had no answer."""
    _listener: asyncio.Server | None = None

    async def start(self, port: int = 0) -> Server:
        self._listener = await asyncio.start_server(self._serve, "127.0.0.1", port)
        self.port = self._listener.sockets[0].getsockname()[1]
        return self

    async def stop(self) -> None:
        """Stop listening."""
        if self._listener is not None:
            self._listener.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = self.context.wrap_bio(incoming, outgoing, server_side=True)
        more = _exchange(reader, writer, incoming, outgoing)

        try:
            await more()
            meanwhile, self.meanwhile = self.meanwhile, None
            if meanwhile is not None:
                await meanwhile()
            while True:
                try:
                    tls.do_handshake()
                    break
                except ssl.SSLWantReadError:
                    await more()
            self.resumed.append(bool(tls.session_reused))
            while True:
                try:
                    data = tls.read(65536)
                except ssl.SSLWantReadError:
                    await more()
                    continue
                if not data:
                    break
                self.heard += data
                tls.write(data)
            with contextlib.suppress(ssl.SSLError):
                tls.unwrap()
            writer.write(outgoing.read())
        except ssl.SSLError, ConnectionError:
            pass
        finally:
            writer.close()
