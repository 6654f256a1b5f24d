"""Tunnels: two channels joined after a connection has switched protocols."""

from collections.abc import Callable

from proxy.net.channel import Channel, Data


class Tunnel:
    """Two joined channels.

    ``on_done`` is called once, when both directions have ended. ``on_activity`` is called on data, on EOF, and when
    backpressure from either side ends.
    """

    def __init__(
        self, a: Channel, b: Channel, on_done: Callable[[], None], on_activity: Callable[[], None] | None = None
    ) -> None:
        self.on_activity = on_activity
        self._on_done = on_done
        self._ends = 0
        a.peer = _Side(self, b)
        b.peer = _Side(self, a)

    def ended(self, *, both: bool = False) -> None:
        """Count a direction that has ended, or both."""
        before = self._ends
        self._ends = 2 if both else before + 1
        if before < 2 <= self._ends:
            self._on_done()


class _Side:
    """The peer of one of the two channels. It passes everything on to the other channel."""

    __slots__ = ("_tunnel", "peer")

    def __init__(self, tunnel: Tunnel, other: Channel) -> None:
        self._tunnel = tunnel
        self.peer = other

    def write(self, data: Data) -> None:
        if self._tunnel.on_activity is not None:
            self._tunnel.on_activity()
        self.peer.write(data)

    def write_eof(self) -> None:
        if self._tunnel.on_activity is not None:
            self._tunnel.on_activity()
        self.peer.write_eof()
        self._tunnel.ended()

    def abort(self, error: Exception | None = None) -> None:
        self.peer.abort(error)
        self._tunnel.ended(both=True)

    def pause_reading(self) -> None:
        self.peer.pause_reading()

    def resume_reading(self) -> None:
        if self._tunnel.on_activity is not None:
            self._tunnel.on_activity()
        self.peer.resume_reading()
