"""A session under the stall watchdog, and a clock that the test moves."""

import asyncio
import struct
from collections.abc import Callable

from proxy.mux.congestion import HostRoundTrip
from proxy.mux.session import MuxSession
from proxy.mux.watchdog import CHECK_INTERVAL_S, StallWatchdog
from raftstate.model.values.identity import Identity


class Watched:
    """A session with one stream. This object is its transport, the stream's peer and the watchdog's clock."""

    def __init__(self, handshake_s: float = 0.01, host: HostRoundTrip | None = None) -> None:
        self.tcp_info = bytearray(196)
        identity = Identity("db", "db-1", "", "domain", "dc1")
        self.session = MuxSession(identity=identity, name="db", acceptor=None, on_lost=lambda *_: None)
        self.now = 0.0
        self.changes: list[tuple[float, bool]] = []
        self.due: Callable[[], None] | None = None
        StallWatchdog(
            self.session, handshake_s, lambda stalled: self.changes.append((self.now, stalled)), self.later, host
        )
        self.session.connection_made(self)
        self.stream = self.session.core.open("db", self, None)  # type: ignore[arg-type]

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def get_extra_info(self, name: str) -> bytes:
        return bytes(self.tcp_info)

    def set_tcp(self, *, rtt_s: float = 0.0, unacked: int = 0, unsent: int = 0, delivered: int = 0) -> None:
        for offset, value in ((24, unacked), (68, int(rtt_s * 1e6)), (144, unsent), (192, delivered)):
            struct.pack_into("I", self.tcp_info, offset, value)

    def write(self, data: bytes) -> None:
        pass

    def later(self, delay_s: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        assert (self.due, delay_s) == (None, CHECK_INTERVAL_S)
        self.due = callback
        return asyncio.TimerHandle(0, callback, (), asyncio.get_running_loop())

    def advance(self, seconds: float) -> None:
        for _ in range(round(seconds / CHECK_INTERVAL_S)):
            self.now += CHECK_INTERVAL_S
            due, self.due = self.due, None
            if due is not None:
                due()


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now
