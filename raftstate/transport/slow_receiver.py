"""A simulated slow link, for local clusters: the receiver holds back what arrives, as a router's queue would."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, override

import msgspec

from raftstate.transport.link import Receiver

PIECE_BYTES = 16 << 10
"""As much as a TLS record, which a real link also delivers as a whole."""
QUEUE_BYTES_MAX = 8 << 20


class LinkSpeed(msgspec.Struct, frozen=True):
    """What a link carries in one direction. A bandwidth of 0 is unlimited."""

    bytes_per_second: float = 0.0
    delay_seconds: float = 0.0


FULL_SPEED = LinkSpeed()


class SlowReceiver(Receiver):
    """``speed`` returns the link's current speed."""

    def __init__(self, speed: Callable[[], LinkSpeed], *args: Any, **named: Any) -> None:
        super().__init__(*args, **named)
        self._speed = speed
        self._queue: deque[tuple[float, bytes]] = deque()
        """The pieces that are held back, each with the time of its arrival."""
        self._queued_bytes = 0
        self._free_at = 0.0
        """When the link had finished sending the previous piece."""
        self._timer: asyncio.TimerHandle | None = None

    @override
    def data_received(self, data: bytes) -> None:
        if not self._queue and self._speed() == FULL_SPEED:
            super().data_received(data)
            return
        now = asyncio.get_running_loop().time()
        self._queue.extend((now, data[start : start + PIECE_BYTES]) for start in range(0, len(data), PIECE_BYTES))
        self._queued_bytes += len(data)
        if self._queued_bytes > QUEUE_BYTES_MAX and self._transport is not None:
            self._transport.pause_reading()
        if self._timer is None:
            self._release()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._queue.clear()
        super().connection_lost(exc)

    def _release(self) -> None:
        """Deliver the pieces that are due, and set a timer for the next."""
        self._timer = None
        loop = asyncio.get_running_loop()
        speed = self._speed()
        while self._queue and self._transport is not None:
            arrived_at, piece = self._queue[0]
            sending_s = len(piece) / speed.bytes_per_second if speed.bytes_per_second else 0.0
            sent_at = max(arrived_at, self._free_at) + sending_s
            wait_s = sent_at + speed.delay_seconds - loop.time()
            if wait_s > 0:
                self._timer = loop.call_later(max(wait_s, 0.001), self._release)
                return
            self._queue.popleft()
            self._queued_bytes -= len(piece)
            self._free_at = sent_at
            if self._queued_bytes <= QUEUE_BYTES_MAX < self._queued_bytes + len(piece):
                self._transport.resume_reading()
            super().data_received(piece)
