# mypy: disable-error-code="explicit-override"
"""Joins two TCP connections, and copies their bytes unchanged."""

import asyncio
import os
from collections.abc import Callable
from typing import Final

from proxy.channels.socket_channel import SocketChannel
from proxy.net.channel import join
from proxy.net.poller import Poller
from proxy.net.tcp import TcpTransport

HALF_CLOSED_S: Final = 60.0
"""How long a caller may stay silent after the destination has closed its side."""


class Leg(SocketChannel):
    """One of the two connections of a relay."""

    def __init__(self, relay: Relay, *, is_next_hop: bool) -> None:
        super().__init__()
        self._relay: Relay | None = relay
        self._is_next_hop = is_next_hop

    def eof_received(self) -> bool:
        if self._is_next_hop and self._relay is not None:
            self._relay.close_when_silent(-1)
        return super().eof_received()

    def on_closed(self) -> None:
        relay, self._relay = self._relay, None
        if relay is not None:
            relay.leg_closed()


class Relay:
    """A caller's connection, joined to the one to the next hop. ``on_closed`` is called once both have ended."""

    def __init__(self, on_closed: Callable[[Relay], None]) -> None:
        self.caller = Leg(self, is_next_hop=False)
        self.next_hop = Leg(self, is_next_hop=True)
        self._on_closed = on_closed
        self._open_legs = 2
        self._timer: asyncio.TimerHandle | None = None

    def start(self, poller: Poller, caller_fd: int, next_hop_fd: int) -> None:
        """Take over both descriptors. They are closed if they cannot be watched."""
        try:
            TcpTransport(poller, self.next_hop).accepted(next_hop_fd, ())
        except OSError:
            os.close(caller_fd)
            self.next_hop.on_closed()
            self.caller.on_closed()
            return
        try:
            TcpTransport(poller, self.caller).accepted(caller_fd, ())
        except OSError:
            self.next_hop.abort()
            self.caller.on_closed()
            return
        join(self.caller, self.next_hop)

    def abort(self) -> None:
        """Reset both connections."""
        self.caller.abort()
        self.next_hop.abort()

    def close_when_silent(self, received_before: int) -> None:
        """Abort unless the caller has sent more than ``received_before`` bytes, and then check again later.

        Otherwise an unauthenticated client whose handshake the sidecar rejected could hold its connection forever.
        """
        received = self.caller.received
        if received == received_before:
            self.abort()
        else:
            self._timer = asyncio.get_running_loop().call_later(HALF_CLOSED_S, self.close_when_silent, received)

    def leg_closed(self) -> None:
        """Record that one of the connections has ended."""
        self._open_legs -= 1
        if not self._open_legs:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            self._on_closed(self)
