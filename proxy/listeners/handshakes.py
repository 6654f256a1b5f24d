"""Holds the handshake of an app's connection until it is known whether the destination accepts it.

The rules of a private namespace (`proxy.transparent.tproxy`) or of a pod (`proxy.redirect.holding`) log a SYN to this
module and drop it. To let it through, it is sent again with a mark, which also opens its destination for a second. To
refuse it, a reset is sent instead.

This is no access control: a connection that gets through is served and authorized like any other.

The IPv4 and IPv6 handshakes of one call share a check, so only the first worker serves the log.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from ipaddress import ip_address

from proxy.net import packets
from proxy.net.packets import DroppedDatagram, Syn
from proxy.net.tasks import Tasks

DESTINATIONS_MAX, SYNS_MAX = 1024, 4096
"""Beyond this many destinations that are being checked, or connections to one, handshakes are not held."""
READS_PER_TURN = 64
Accepts = Callable[[bytes, int], Awaitable[bool | None]]
"""Returns whether a packed address and a port accept a connection; None if they do not respond."""


class Handshakes:
    """Serves the packets that are logged in one namespace."""

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        accepts: Accepts,
        on_dropped: Callable[[DroppedDatagram], None],
        tasks: Tasks,
    ) -> None:
        """Takes ownership of ``sockets``: a netlink socket for the log, and a raw socket for each IP family."""
        self._sockets = {sock.family: sock for sock in sockets}
        self._log = self._sockets[socket.AF_NETLINK]
        self._accepts, self._on_dropped, self._tasks = accepts, on_dropped, tasks
        self._held: dict[tuple[bytes, int], dict[tuple[bytes, int], Syn]] = {}
        """By destination, then by source."""
        self._serving = False
        self._loop = asyncio.get_running_loop()
        for sock in sockets:
            sock.setblocking(False)

    def serve(self) -> None:
        """Start holding handshakes. Idempotent."""
        if not self._serving:
            self._serving = True
            self._loop.add_reader(self._log, self._read)
            self.tick()

    def tick(self) -> None:
        """Send a heartbeat. The rules hold nothing without one, so they also work with a sidecar that sends none."""
        if self._serving:
            self._send(packets.heartbeat(), bytes((127, 0, 0, 1)))

    def _read(self) -> None:
        for _ in range(READS_PER_TURN):
            try:
                data = self._log.recv(65536)
            except OSError:  # it is empty, or has overflowed; clients repeat a SYN that is lost
                return
            for event in packets.logged(data):
                if isinstance(event, Syn):
                    self._hold(event)
                else:
                    self._on_dropped(event)

    def _hold(self, syn: Syn) -> None:
        destination = syn.address, syn.port
        if destination not in self._held and len(self._held) < DESTINATIONS_MAX:
            self._held[destination] = {}
            self._tasks.spawn(self._decide(destination))
        held = self._held.get(destination)
        if held is None or len(held) >= SYNS_MAX:
            self._send(syn.repeated(), syn.address)
        else:
            held[syn.source, syn.source_port] = syn

    async def _decide(self, destination: tuple[bytes, int]) -> None:
        accepts: bool | None = True
        try:
            accepts = await self._accepts(*destination)
        finally:
            for syn in self._held.pop(destination, {}).values():
                if accepts:
                    self._send(syn.repeated(), syn.address)
                elif accepts is not None:
                    self._send(syn.refusal(), syn.source)

    def _send(self, packet: bytes, address: bytes) -> None:
        with suppress(OSError):  # the client repeats its SYN
            sock = self._sockets[socket.AF_INET if len(address) == 4 else socket.AF_INET6]
            sock.sendto(packet, (str(ip_address(address)), 0))

    def close(self) -> None:
        """Let the held handshakes through, for the process that takes over, and close the sockets."""
        while self._held:
            for syn in self._held.popitem()[1].values():
                self._send(syn.repeated(), syn.address)
        self._loop.remove_reader(self._log)
        for sock in self._sockets.values():
            sock.close()
