"""Reads how a connection to a mesh gateway starts: with a TLS ClientHello, or with a ticket."""

import asyncio
import os
from typing import Final, override

from proxy.listeners.preread import HELLO_PEEK_BYTES, AcceptedSocket, Preread
from proxy.net.hello import server_name
from proxy.net.poller import Poller

TICKET_PREFIX: Final = b"lictor-ticket/1 "
TICKET_BYTES: Final = 32
GREETING_TIMEOUT_S: Final = 5.0
_HELLO_START_BYTES: Final = 64
"""This much of a ClientHello includes its random number."""


class Greeting(Preread):
    """Consumes a ticket, or peeks at a ClientHello, which stays in the socket to be relayed."""

    ticket = b""
    hello_id = b""
    """Identifies the ClientHello, so that a gateway recognizes one that comes back to it."""

    @override
    def _read(self) -> bool:
        data = self._peek(HELLO_PEEK_BYTES)
        if TICKET_PREFIX.startswith(data[: len(TICKET_PREFIX)]):
            size = len(TICKET_PREFIX) + TICKET_BYTES
            if len(data) >= size:
                self.ticket = os.read(self.accepted.fd, size)[len(TICKET_PREFIX) :]
            return bool(self.ticket)
        name = server_name(data)
        if name is not None:
            self.accepted.server_name, self.hello_id = name, data[:_HELLO_START_BYTES]
        return name is not None


async def read_greeting(poller: Poller, accepted: AcceptedSocket) -> Greeting:
    """Wait for a connection's greeting. Raises OSError (including TimeoutError) or BadClientHello."""
    outcome: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
    greeting = Greeting(poller, accepted, lambda _, error: None if outcome.done() else outcome.set_result(error))
    greeting.start()
    try:
        async with asyncio.timeout(GREETING_TIMEOUT_S):
            error = await outcome
    finally:
        greeting.stop(None)
    if error is not None:
        raise error
    return greeting
