"""TLS connections between this sidecar and others, until it is known what they carry: a mux session of another Lictor
sidecar, or one call of another kind of peer, such as Envoy or Consul's own proxy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from proxy.channels.socket_channel import SocketChannel
from proxy.errors import StreamClosed
from proxy.mux import frames
from proxy.mux.session import MuxSession
from proxy.net.channel import Channel
from proxy.net.mypyc_hints import mypyc_attr
from proxy.net.tls import TlsTransport

if TYPE_CHECKING:
    from proxy.identity.contexts import PeerProof
    from proxy.identity.resumption import Place, SessionCache
    from raftstate.model.sidecar import Key


@mypyc_attr(allow_interpreted_subclasses=True)
class PeerChannel(SocketChannel):
    """A connection to a peer. It stores what arrives until :meth:`pass_on` or :meth:`become`."""

    def __init__(self) -> None:
        super().__init__()
        self.early: list[bytes] = []
        self.early_eof = False
        self.joined = False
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

    def pass_on(self) -> None:
        """Give the channel's peer what has arrived, and all that follows."""
        self.joined = True
        if isinstance(self.transport, TlsTransport):
            self.transport.keep_alive()
        early, self.early = self.early, []
        for data in early:
            super().data_received(data)
        if self.early_eof:
            super().eof_received()

    def become(self, session: MuxSession) -> None:
        """Give the connection to a session, with what has arrived."""
        transport: Any = self.transport
        transport.set_protocol(session)
        session.connection_made(transport)
        for data in self.early:
            session.data_received(data)
        if self.lost:
            session.connection_lost(None)
        elif self.early_eof:
            session.kill(StreamClosed("the peer ended it as soon as it was made"), frames.NORMAL)


@mypyc_attr(allow_interpreted_subclasses=True)
class ForeignChannel(PeerChannel):
    """A connection that we have made, where the peer has no mux: it takes one for each connection of the app."""

    def __init__(self) -> None:
        super().__init__()
        self.pool: dict[ForeignChannel, tuple[Key, PeerProof]] = {}
        self.at: Place | None = None
        self.resumable: SessionCache | None = None
        """Takes the TLS session at the end of the connection, for the next one to :attr:`at`."""

    def connection_lost(self, exc: Exception | None) -> None:
        self.pool.pop(self, None)
        if self.resumable is not None and self.at is not None:
            self.resumable.ended(self.at, self)
            self.resumable = None
        super().connection_lost(exc)

    def cut(self, reason: str) -> None:
        """Close the connection and the call on it."""
        peer = self.peer
        self.abort()
        peer.abort(StreamClosed(reason))

    def attach(self, peer: Channel) -> None:
        """Join with the app's connection, and pass on what has arrived."""
        self.peer = peer
        peer.peer = self
        self.pass_on()
        if self.lost and not self.early_eof:
            peer.abort(StreamClosed("foreign sidecar closed the connection"))
