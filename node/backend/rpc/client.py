"""The client's end of an RPC connection: calls, streams, uploads, and `dial`, which opens the connection."""

import asyncio
import os
import socket
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from typing import Any, NamedTuple, override

import msgspec

from node.backend.rpc.connection import FrameConnection
from node.backend.rpc.frames import (
    REQUEST_BYTES_MAX,
    RESPONSE_BYTES_MAX,
    BadFrame,
    Cancel,
    Credit,
    End,
    Failure,
    Frame,
    Item,
    Request,
    Response,
)
from node.backend.rpc.pacing import TRANSFER_S_MAX, CallWindow
from node.config.settings import SERVER
from node.errors import (
    NO_LINK,
    OTHER_CLUSTER,
    BadRequest,
    ExpiredServer,
    NodeError,
    NoLink,
    OtherCluster,
    Overloaded,
    PkiError,
    TimedOut,
    Unreachable,
    UntrustedServer,
    from_wire,
)
from node.security.tls.contexts import ALPN_LINK, ALPN_RENEWAL, ALPN_RPC, ALPN_RPC_PACED, Peer, peer_of
from node.security.tls.validity import CertificateExpired
from proxy.net.adoption import adopt_transport
from raftstate.lookups import resolve
from raftstate.model.values.address import host_port
from raftstate.timeouts import Timeouts

STREAM_ITEMS_MAX = 1024
"""Items of one stream that may be buffered; a slower reader loses the stream and must subscribe again."""
BUSY_ALERT = "TLSV1_ALERT_INTERNAL_ERROR"
"""OpenSSL's name for `proxy.net.hello.ALERT_BUSY`."""
OTHER_CLUSTER_ALERT = "TLSV1_UNRECOGNIZED_NAME"
"""OpenSSL's name for `proxy.net.hello.ALERT_OTHER_CLUSTER`."""
UPLOAD_CHUNK_BYTES = 256 * 1024
UPLOAD_SILENCE_S = 6.0
"""How long a healthy peer may be silent during an upload, of which it acknowledges only every 32 KiB."""


class _TimeLimit(msgspec.Struct, gc=False):
    """How long the peer may take to respond to a call, not counting the time for the transfer."""

    method: str
    timeout_s: float
    transfer_deadline: float = 0.0
    """Set when the request or response is first queued."""


class _Stream:
    """The buffered items of a stream; None or an exception ends it."""

    def __init__(self, *, resumable: bool, windowed: bool) -> None:
        self.resumable = resumable
        self.windowed = windowed
        self.sends_credit = False
        """Whether the server has confirmed flow control."""
        self.items: asyncio.Queue[bytes | BaseException | None] = asyncio.Queue()


class ClientConnection(FrameConnection):
    """A connection to a server. After it has ended, every call raises Unreachable."""

    def __init__(
        self,
        peer: Peer,
        *,
        blocked: Callable[[str], bool] = lambda node: False,
        on_end: Callable[[ClientConnection], None] = lambda connection: None,
        bytes_max: int = RESPONSE_BYTES_MAX,
        paced: bool = False,
    ) -> None:
        super().__init__(peer, bytes_max=bytes_max, blocked=blocked, paced=paced)
        self._on_end = on_end
        self._last_call_id = 0
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._limits: dict[int, _TimeLimit] = {}
        self._timeouts: Timeouts[int] = Timeouts(self._loop)
        self._streams: dict[int, _Stream] = {}
        self._upload_windows: dict[int, CallWindow] = {}
        self.is_draining = False

    @property
    def has_calls(self) -> bool:
        """Whether a call waits for its response."""
        return bool(self._waiting)

    def drain(self) -> None:
        """Stop accepting calls, and close the connection once those in flight have finished.

        Streams that can be resumed on another connection end immediately, with Unreachable.
        """
        self.is_draining = True
        self.end_resumable_streams(f"leaving {self.peer.node}")
        self._close_if_drained()

    def end_resumable_streams(self, reason: str) -> None:
        """End the streams that their readers will open again, with Unreachable."""
        for call_id, stream in self._streams.items():
            if stream.resumable:
                self.send(Cancel(call_id))
                stream.items.put_nowait(Unreachable(reason))

    def is_busy_with_transfer(self, timeout_s: float) -> bool:
        """After a ping has timed out: whether the peer is alive, so that a large transfer has only delayed it."""
        silence_max_s = UPLOAD_SILENCE_S if self.is_uploading else timeout_s / 2
        return self._loop.time() - self.last_read_at < silence_max_s

    def _close_if_drained(self) -> None:
        if self.is_draining and not (self._waiting or self._streams):
            self.close()

    async def call(self, method: str, body: bytes, timeout_s: float) -> bytes:
        """Return the response. Raises TimedOut, Unreachable, and the server's errors.

        After Unreachable and TimedOut it is unknown whether the server acted on the request. On a paced connection,
        the timeout does not include the time that the request or response is queued or in transfer.
        """
        call_id = self._open(method, body)
        future: asyncio.Future[bytes] = self._loop.create_future()
        self._waiting[call_id] = future
        self._start_timer(call_id, method, timeout_s)
        try:
            self.send(Request(call_id, method, _millis(timeout_s), body))
            return await future
        except asyncio.CancelledError:
            self.send(Cancel(call_id))
            raise
        finally:
            self._stop_timer(call_id)
            del self._waiting[call_id]
            self._close_if_drained()

    def _start_timer(self, call_id: int, method: str, timeout_s: float) -> None:
        self._limits[call_id] = _TimeLimit(method, timeout_s)
        self._timeouts.start(call_id, timeout_s, self._time_out)

    def _stop_timer(self, call_id: int) -> None:
        if self._limits.pop(call_id, None) is not None:
            self._timeouts.cancel(call_id)

    def _time_out(self, call_id: int) -> None:
        limit = self._limits.pop(call_id)
        self.send(Cancel(call_id))
        text = f"{self.peer.node} did not respond to {limit.method} within {limit.timeout_s:g} s"
        self._complete(call_id, b"", TimedOut(text))

    async def stream(
        self, method: str, body: bytes, *, resumable: bool = False, timeout_s: float = 0.0, windowed: bool = False
    ) -> AsyncIterator[bytes]:
        """Yield the items of a stream; closing the generator cancels the call.

        ``resumable``: the reader resumes it on another connection if this one ends.
        ``timeout_s``: if set, the timeout for the first item, as in `call`.
        ``windowed``: a slow reader slows the server instead of losing the stream.
        """
        call_id = self._open(method, body)
        stream = _Stream(resumable=resumable, windowed=windowed)
        self._streams[call_id] = stream
        if timeout_s:
            self._start_timer(call_id, method, timeout_s)
        has_ended = False
        try:
            self.send(Request(call_id, method, 0, body, windowed=windowed))
            while True:
                item = await stream.items.get()
                if not isinstance(item, bytes):
                    has_ended = True
                    if item is None:
                        return
                    raise item
                if stream.sends_credit:
                    self.send(Credit(call_id, len(item)))
                yield item
        finally:
            self._streams.pop(call_id, None)
            self._stop_timer(call_id)
            if not has_ended:
                self.send(Cancel(call_id))
            self._close_if_drained()

    async def upload(self, method: str, body: bytes, chunks: AsyncIterator[bytes], timeout_s: float) -> bytes:
        """Make a call whose body is sent in chunks; return the response. Raises the same errors as `call`."""
        call_id = self._open(method, body)
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._waiting[call_id] = future
        window = CallWindow(is_enforced=False)
        self._upload_windows[call_id] = window
        future.add_done_callback(lambda _: window.release())
        try:
            async with asyncio.timeout(timeout_s):
                self.send(Request(call_id, method, _millis(timeout_s), body, upload=True, windowed=True))
                if not self.closed:
                    with suppress(ConnectionResetError):  # `future` has the error
                        await self.ping()  # a server that supports flow control confirms it before the Pong
                async for chunk in chunks:
                    for start in range(0, len(chunk), UPLOAD_CHUNK_BYTES):
                        item = Item(call_id, chunk[start : start + UPLOAD_CHUNK_BYTES])
                        await window.reserve(len(item.body))
                        await self.writable()
                        if future.done():
                            return await future
                        self.send(item)
                        await self.sent(call_id)
                self.send(End(call_id))
                return await future
        except TimeoutError:
            self.send(Cancel(call_id))
            raise TimedOut(f"{self.peer.node} did not finish {method} within {timeout_s:g} s") from None
        except BaseException:
            self.send(Cancel(call_id))
            raise
        finally:
            del self._upload_windows[call_id]
            self._waiting.pop(call_id, None)
            self._close_if_drained()

    def _open(self, method: str, body: bytes) -> int:
        if self.closed or self.is_draining:
            raise Unreachable(f"the connection to {self.peer.node} is closed")
        if len(body) > REQUEST_BYTES_MAX - 1024:
            raise BadRequest(f"the request ({method}) is too large at {len(body)} bytes: split it")
        self._last_call_id += 1
        return self._last_call_id

    @override
    def frame_received(self, frame: Frame) -> None:
        """Pass a response to its caller. Responses to cancelled calls are ignored."""
        if isinstance(frame, Response):
            self._complete(frame.call, frame.body, None)
        elif isinstance(frame, Failure):
            self._complete(frame.call, b"", from_wire(frame.code, frame.text, frame.reason, frame.http_status))
        elif isinstance(frame, Item):
            self._on_item(frame)
        elif isinstance(frame, End):
            if (stream := self._streams.get(frame.call)) is not None:
                stream.items.put_nowait(None)
        elif isinstance(frame, Credit):
            self._on_credit(frame)
        else:
            raise BadFrame(f"a server may not send {type(frame).__name__}")

    @override
    def accepts_part(self, call_id: int, incomplete: int) -> bool:
        """Accept only the parts of calls in progress."""
        return call_id in self._waiting or call_id in self._streams

    @override
    def transfer_pending(self, call_id: int) -> None:
        """Pause the call's timeout."""
        if (limit := self._limits.get(call_id)) is not None:
            now = self._loop.time()
            limit.transfer_deadline = limit.transfer_deadline or now + limit.timeout_s + TRANSFER_S_MAX
            self._timeouts.start(call_id, limit.transfer_deadline - now, self._time_out)

    @override
    def transfer_sent(self, call_id: int) -> None:
        """Restart the call's timeout."""
        if (limit := self._limits.get(call_id)) is not None:
            self._timeouts.start(call_id, limit.timeout_s, self._time_out)

    def _complete(self, call_id: int, body: bytes, error: NodeError | None) -> None:
        if (stream := self._streams.get(call_id)) is not None:
            stream.items.put_nowait(error)
            return
        future = self._waiting.get(call_id)
        if future is None or future.done():
            return
        if error is None:
            future.set_result(body)
        else:
            future.set_exception(error)

    def _on_credit(self, frame: Credit) -> None:
        if (stream := self._streams.get(frame.call)) is not None:
            stream.sends_credit = stream.windowed
        elif frame.call in self._upload_windows and not self._waiting[frame.call].done():
            self._upload_windows[frame.call].acknowledge(frame.size)

    def _on_item(self, frame: Item) -> None:
        stream = self._streams.get(frame.call)
        if stream is None:
            return
        self._stop_timer(frame.call)
        if not stream.windowed and stream.items.qsize() >= STREAM_ITEMS_MAX:
            del self._streams[frame.call]
            self.send(Cancel(frame.call))
            stream.items.put_nowait(Unreachable("the reader of a stream fell too far behind: subscribe again"))
            return
        stream.items.put_nowait(frame.body)

    @override
    def connection_ended(self, error: BaseException | None) -> None:
        """Fail all calls and streams with Unreachable."""
        reason = f": {_cause(error) if isinstance(error, OSError) else error}" if error else ""
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(Unreachable(f"the connection to {self.peer.node} broke{reason}"))
        for stream in self._streams.values():
            stream.items.put_nowait(Unreachable(f"the connection to {self.peer.node} broke{reason}"))
        self._on_end(self)


def _millis(timeout_s: float) -> int:
    return max(1, min(int(timeout_s * 1000), 24 * 3600 * 1000))


class Handshake(NamedTuple):
    """A TLS connection to a verified server, which has no protocol yet."""

    peer: Peer
    transport: Any
    early: EarlyData

    def attach[C: FrameConnection](self, connection: C) -> C:
        """Make ``connection`` the protocol, and return it."""
        self.early.hand_over(self.transport, connection)
        return connection


async def dial(
    address: tuple[str, int],
    context: ssl.SSLContext,
    datacenter: str,
    *,
    expect_node: str | None = None,
    timeout_s: float = 2.0,
    blocked: Callable[[str], bool] = lambda node: False,
    on_end: Callable[[ClientConnection], None] = lambda connection: None,
    on_reached: Callable[[], None] = lambda: None,
    protocol: str = ALPN_RPC,
) -> ClientConnection:
    """Open a connection for calls to a server. See `handshake`."""
    tls = await handshake(
        address, context, datacenter, expect_node=expect_node, timeout_s=timeout_s, blocked=blocked,
        on_reached=on_reached, protocol=protocol,
    )  # fmt: skip
    paced = tls.transport.get_extra_info("ssl_object").selected_alpn_protocol() in (ALPN_LINK, ALPN_RPC_PACED)
    return tls.attach(ClientConnection(tls.peer, blocked=blocked, on_end=on_end, paced=paced))


async def handshake(
    address: tuple[str, int],
    context: ssl.SSLContext,
    datacenter: str,
    *,
    expect_node: str | None = None,
    timeout_s: float,
    blocked: Callable[[str], bool] = lambda node: False,
    on_reached: Callable[[], None] = lambda: None,
    protocol: str,
    sni: str = "",
) -> Handshake:
    """Connect to a server, and verify that its certificate has the server role and, if given, the name `expect_node`.

    `on_reached` is called when TCP is connected and the handshake starts. Raises Unreachable, including for a wrong
    certificate; the message gives the cause.
    """
    server_label = f"{expect_node or 'server'} at {host_port(*address)}"
    if expect_node is not None and blocked(expect_node):
        await asyncio.sleep(timeout_s)
        raise Unreachable(f"{server_label} did not respond within {timeout_s:g} s")
    early = EarlyData()
    try:
        async with asyncio.timeout(timeout_s):
            sock = await _connect(address)
            on_reached()
            transport = await adopt_transport(
                sock,
                early,
                ssl=context,
                server_hostname=sni,  # `peer_of` checks the certificate's names
                ssl_handshake_timeout=timeout_s,
                ssl_shutdown_timeout=0.5,
            )
    except TimeoutError:
        raise Unreachable(f"{server_label} did not respond within {timeout_s:g} s") from None
    except ssl.SSLError as error:
        if error.reason == BUSY_ALERT:
            raise Overloaded(f"{server_label} has too many connections") from None
        if error.reason == OTHER_CLUSTER_ALERT:
            if sni:
                cause = "does not know this peering, or is a mesh gateway without a route for it"
                raise OtherCluster(f"{server_label} {cause}") from None
            if protocol in (ALPN_RPC, ALPN_RENEWAL):
                raise OtherCluster(f"{server_label} {OTHER_CLUSTER}") from None
            raise NoLink(f"{server_label} {NO_LINK}") from None
        kind = UntrustedServer if isinstance(error, ssl.SSLCertVerificationError) else Unreachable
        raise kind(f"{server_label} cannot be reached: {_cause(error)}") from None
    except OSError as error:
        raise Unreachable(f"{server_label} cannot be reached: {_cause(error)}") from error
    ssl_object = transport.get_extra_info("ssl_object")
    try:
        peer = peer_of(ssl_object, datacenter)
        if peer.role != SERVER:
            raise PkiError(f"it is {peer.node}, a {peer.role}")
        if expect_node is not None and peer.node != expect_node:
            raise PkiError(f"it is {peer.node}")
        accepted = (ALPN_RPC, ALPN_RPC_PACED) if protocol == ALPN_RPC else (protocol,)
        if ssl_object.selected_alpn_protocol() not in accepted:
            raise PkiError(f"it does not support {protocol}")
    except CertificateExpired as error:
        transport.abort()
        raise ExpiredServer(f"{server_label} cannot be reached: {error}: check the clocks of both hosts") from None
    except PkiError as error:
        transport.abort()
        raise Unreachable(f"{server_label} is not the expected server: {error}") from error.__cause__
    return Handshake(peer, transport, early)


def _cause(error: OSError) -> str:
    """Return why a connection failed, in words that an operator can act on."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return str(error.verify_message)
    if isinstance(error, ssl.SSLError) or (error.errno or 0) <= 0:
        return str(error)
    return os.strerror(error.errno or 0)


async def _connect(address: tuple[str, int]) -> socket.socket:
    """Return a TCP connection to the first of the host's addresses that accepts one. Raises OSError."""
    loop = asyncio.get_running_loop()
    last_error: OSError = OSError(f"{address[0]} has no address")
    for family, socket_address in await resolve(*address, is_server=True):
        sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        try:
            sock.setblocking(False)
            await loop.sock_connect(sock, socket_address)
        except OSError as error:
            sock.close()
            last_error = error
        except BaseException:
            sock.close()
            raise
        else:
            return sock
    raise last_error


class EarlyData(asyncio.Protocol):
    """The protocol during a TLS handshake: it buffers data until the protocol of the connection is chosen."""

    def __init__(self) -> None:
        self._early: list[bytes] = []
        self._lost: tuple[Exception | None] | None = None

    @override
    def data_received(self, data: bytes) -> None:
        self._early.append(data)

    @override
    def connection_lost(self, error: Exception | None) -> None:
        self._lost = (error,)

    def hand_over(self, transport: Any, protocol: asyncio.Protocol) -> None:
        """Make `protocol` the transport's protocol, and pass it all data from the first byte on."""
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        early = self._early
        self._early = []
        for data in early:
            protocol.data_received(data)
        if self._lost is not None:
            protocol.connection_lost(self._lost[0])
