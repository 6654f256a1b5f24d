# mypy: disable-error-code="explicit-override"
"""Flushes HTTP/2 connections once for each batch of events.

HTTP/1.1 responses arrive one by one, each on its own connection. With batching, all responses for one client go out
in one TLS record and one system call.
"""

from typing import Final

from proxy.http.h2.exchange import ExchangeOwner
from proxy.net.poller import Poller
from proxy.net.protocol import TransportProtocol

BUFFERED_BYTES_MAX: Final = 128 * 1024
"""Larger amounts are flushed immediately: a connection learns that its client is slow only by writing."""


class BatchFlusher(TransportProtocol):
    """The connections that have output when the poller's current batch ends."""

    def __init__(self, poller: Poller | None) -> None:
        self._poller = poller
        self._connections: set[ExchangeOwner] = set()
        self._buffered = 0

    def add(self, owner: ExchangeOwner, size: int) -> None:
        """Flush a connection that has buffered ``size`` more bytes when the batch ends, or now if not in a batch."""
        poller = self._poller
        if poller is None or not poller.in_batch:
            owner.flush()
            return
        if not self._connections:
            poller.flush_later(self)
        self._connections.add(owner)
        self._buffered += size
        if self._buffered > BUFFERED_BYTES_MAX:
            self.flush()

    def flush(self) -> None:
        owners, self._connections, self._buffered = self._connections, set(), 0
        for owner in owners:
            owner.flush()
