# mypy: disable-error-code="explicit-override"
"""A pooled connection to an external service."""

from collections.abc import Callable
from typing import Any

from proxy.channels.peer_channel import NonMuxChannel
from proxy.net.channel import READ_LIMIT_BYTES


class ExternalChannel(NonMuxChannel):
    """A connection that all callers share. It is in ``open_channels`` for as long as it is open."""

    def __init__(self, open_channels: set[ExternalChannel]) -> None:
        super().__init__()
        self.stale_check: Callable[[], bool] | None = None
        """Set once the connection is established."""
        self._open_channels = open_channels
        self._early_bytes = 0
        """Bytes that the server sent before forwarding started (``joined``)."""

    def is_stale(self) -> bool:
        check = self.stale_check
        return check is None or check()

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._open_channels.add(self)

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if not self.joined:
            self._early_bytes += len(data)
            if self._early_bytes > READ_LIMIT_BYTES:
                self.abort()

    def on_closed(self) -> None:
        self._open_channels.discard(self)
