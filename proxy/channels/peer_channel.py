# mypy: disable-error-code="explicit-override"
"""TLS connections to and from other proxies, before it is known what they carry.

A connection carries either a multiplexed (mux) session with another Lictor proxy, or a single app connection with a
non-Lictor peer such as Envoy or Consul's built-in proxy.
"""

from typing import TYPE_CHECKING, Any

from proxy.channels.socket_channel import SocketChannel
from proxy.errors import StreamClosed
from proxy.mux import frames
from proxy.mux.session import MuxSession
from proxy.net.channel import Channel
from proxy.net.mypyc_hints import mypyc_attr
from proxy.net.tls import TlsTransport

if TYPE_CHECKING:
    from proxy.identity.contexts import HandshakeResult
    from proxy.identity.resumption import CacheKey, SessionCache
    from raftstate.model.proxy.sidecar import Key


@mypyc_attr(allow_interpreted_subclasses=True)
class PeerChannel(SocketChannel):
    """A connection to a peer. It buffers incoming data until :meth:`start_forwarding` or :meth:`hand_over_to`."""

    def __init__(self) -> None:
        super().__init__()
        self.early: list[bytes] = []
        self.early_eof = False
        self.joined = False
        """Whether :meth:`start_forwarding` has been called. Until then, received data is buffered in ``early``."""
        self.lost = False

    def data_received(self, data: bytes) -> None:
        if self.joined:
            super().data_received(data)
        else:
            self.early.append(data)

    def eof_received(self) -> bool:
        if self.joined:
            return super().eof_received()
        self.early_eof = True
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        super().connection_lost(exc)

    def start_forwarding(self) -> None:
        """Forward the buffered data, and all further data, to the channel that this one is joined to (``peer``)."""
        self.joined = True
        if isinstance(self.transport, TlsTransport):
            self.transport.keep_alive()
        chunks, self.early = self.early, []
        for data in chunks:
            super().data_received(data)
        if self.early_eof:
            super().eof_received()

    def hand_over_to(self, session: MuxSession) -> None:
        """Hand the connection and its buffered data over to a session."""
        transport: Any = self.transport
        transport.set_protocol(session)
        session.connection_made(transport)
        for data in self.early:
            session.data_received(data)
        if self.lost:
            session.connection_lost(None)
        elif self.early_eof:
            session.kill(StreamClosed("the peer closed the connection right after the handshake"), frames.NORMAL)


@mypyc_attr(allow_interpreted_subclasses=True)
class NonMuxChannel(PeerChannel):
    """An outgoing connection to a peer without mux. Each app connection needs a separate one."""

    def __init__(self) -> None:
        super().__init__()
        self.pool: dict[NonMuxChannel, tuple[Key, HandshakeResult]] = {}
        self.cache_key: CacheKey | None = None
        self.session_cache: SessionCache | None = None
        """Receives the TLS session when the connection ends, for the next connection to :attr:`cache_key`."""

    def connection_lost(self, exc: Exception | None) -> None:
        self.pool.pop(self, None)
        if self.session_cache is not None and self.cache_key is not None:
            self.session_cache.ended(self.cache_key, self)
            self.session_cache = None
        super().connection_lost(exc)

    def is_stale(self) -> bool:
        """Whether the connection was made under settings that have changed, and so must not be reused."""
        return False

    def terminate(self, reason: str) -> None:
        """Close the connection and the call on it."""
        peer = self.peer
        self.abort()
        peer.abort(StreamClosed(reason))

    def attach(self, peer: Channel) -> None:
        """Join this channel to the app's connection, and forward the buffered data."""
        self.peer = peer
        peer.peer = self
        self.start_forwarding()
        if self.lost and not self.early_eof:
            peer.abort(StreamClosed("the peer proxy closed the connection"))
