"""Detects a connection's HTTP version from its first bytes."""

from collections.abc import Callable
from typing import Final

from proxy.http.h2.frames import PREFACE
from proxy.net.channel import Channel, Data

_DECISIVE_BYTES: Final = 3
"""No accepted HTTP/1.1 method starts with ``PRI``. A shorter prefix could belong to a method such as ``PUT``."""


class ProtocolDetector:
    """Buffers a new connection until its first bytes show HTTP/1.1 or HTTP/2 (RFC 9113, section 3.3)."""

    __slots__ = ("_buffer", "_decided", "_on_abort", "_on_detected", "peer")

    def __init__(
        self, channel: Channel, on_detected: Callable[[bool], None], on_abort: Callable[[Exception | None], None]
    ) -> None:
        """``on_detected`` is called once, with whether the protocol is HTTP/2, and sets the channel's peer.

        ``on_abort`` is called if the connection is lost before that.
        """
        self._buffer = b""
        self._decided = False
        self._on_detected = on_detected
        self._on_abort = on_abort
        self.peer = channel
        channel.peer = self

    def write(self, data: Data) -> None:
        """Buffer the next bytes. Once the version is known, forward them to the codec instead."""
        if self._decided:
            self.peer.peer.write(data)
            return
        self._buffer += bytes(data)
        if len(self._buffer) >= _DECISIVE_BYTES or not PREFACE.startswith(self._buffer):
            self._decide()

    def write_eof(self) -> None:
        """Handle EOF. A connection that has sent nothing counts as HTTP/1.1."""
        if not self._decided:
            self._decide()
        self.peer.peer.write_eof()

    def _decide(self) -> None:
        self._decided = True
        first_bytes, self._buffer = self._buffer, b""
        self._on_detected(first_bytes[:_DECISIVE_BYTES] == PREFACE[:_DECISIVE_BYTES])
        if first_bytes:
            self.peer.peer.write(first_bytes)

    def abort(self, error: Exception | None = None) -> None:
        """Report that the connection was aborted."""
        if self._decided:
            self.peer.peer.abort(error)
        else:
            self._on_abort(error)

    def pause_reading(self) -> None:
        """Do nothing: nothing has been sent to the connection yet."""

    def resume_reading(self) -> None:
        """Do nothing: reading is never paused."""
