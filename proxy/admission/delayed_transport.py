"""Fault injection for a connection to the app: latency, or a black hole."""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from proxy.channels.socket_channel import SocketChannel
from proxy.http.waits import WaitCounter
from proxy.net.channel import Data
from proxy.net.protocol import Transport
from proxy.net.tcp import TcpTransport

HELD_BYTES_MAX = 256 * 1024
"""Above this, the caller is paused."""
_STEP_BYTES = 256
"""The memory that holding one write takes, besides its data."""
_RECHECK_S = 0.02


class DelayedTransport:
    """Stands between a channel and its transport, so that connections without a fault pay nothing.

    A black hole also stops reading. It loses nothing, as TCP retransmits once a network is repaired.
    """

    def __init__(self, channel: SocketChannel, waits: WaitCounter) -> None:
        self._waits = waits
        self._inner: Transport = channel.transport
        self._channel: SocketChannel | None = channel
        self._loop = asyncio.get_running_loop()
        self._delay_s = 0.0
        self._held: deque[tuple[float, int, Callable[[], None]]] = deque()
        """Each step's time of arrival, its size, and the call that performs it."""
        self._held_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._has_paused_caller = False
        self._wants_to_read = not (isinstance(self._inner, TcpTransport) and self._inner.is_paused())

    def belongs_to(self, channel: SocketChannel) -> bool:
        """Whether it was made for this channel."""
        return self._channel is channel

    def detach(self) -> None:
        """Release the channel, whose call has ended. A black hole is closed, because nothing else would end it."""
        self._channel = None
        if self._delay_s == math.inf:
            self.abort()

    def set_delay(self, delay_s: float) -> None:
        """Delay what is held, and what is written from now on. Infinity makes it a black hole."""
        self._delay_s = delay_s
        self._update_reading()
        self._release_due()

    def _update_reading(self) -> None:
        if self._inner.is_closing():
            return
        if self._wants_to_read and self._delay_s != math.inf:
            self._inner.resume_reading()
        else:
            self._inner.pause_reading()

    def _hold(self, step: Callable[[], None], size: int = 0) -> None:
        self._held.append((self._loop.time(), size, step))
        self._held_bytes += size
        if self._timer is None:
            self._release_due()
        if self._held_bytes > HELD_BYTES_MAX and self._channel is not None:
            self._has_paused_caller = True
            self._channel.pause_writing()

    def _release_due(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._held and self._held[0][0] + self._delay_s <= self._loop.time():
            _, size, step = self._held.popleft()
            self._held_bytes -= size
            step()
        if not self._held:
            self._resume_caller()
        elif self._delay_s != math.inf:
            self._timer = self._loop.call_at(self._held[0][0] + self._delay_s, self._release_due)

    def _resume_caller(self) -> None:
        if not self._has_paused_caller or self._channel is None or self._inner.is_closing():
            return
        if self._inner.get_write_buffer_size():
            self._timer = self._loop.call_later(_RECHECK_S, self._release_due)
            return
        self._has_paused_caller = False
        self._channel.resume_writing()

    # Transport

    def write(self, data: Data) -> None:
        if self._delay_s != math.inf:
            # The part of the delay that overlaps with that of the previous data is counted already.
            gap_s = self._loop.time() - self._held[-1][0] if self._held else math.inf
            self._waits.injected_s += min(self._delay_s, gap_s)
        self._hold(partial(self._inner.write, bytes(data)), len(data) + _STEP_BYTES)

    def write_eof(self) -> None:
        self._hold(self._inner.write_eof)

    def close(self) -> None:
        self._hold(self._inner.close)
        self.detach()

    def abort(self) -> None:
        self._channel = None
        self._held.clear()
        if isinstance(self._inner, TcpTransport):
            self._inner.reset()
        else:
            self._inner.abort()

    def pause_reading(self) -> None:
        self._wants_to_read = False
        self._update_reading()

    def resume_reading(self) -> None:
        self._wants_to_read = True
        self._update_reading()

    def can_write_eof(self) -> bool:
        return self._inner.can_write_eof()

    def is_closing(self) -> bool:
        return self._inner.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._inner.get_extra_info(name, default)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._inner.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        return self._held_bytes + self._inner.get_write_buffer_size()
