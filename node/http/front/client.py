"""A client's connection, as the other parts of the listener see it."""

from __future__ import annotations

import asyncio
from typing import Protocol

from node.http.body import Body
from node.http.front.heads import Head


class Client(Protocol):
    """One open connection; `node.http.front.connection.Connection` is the implementation."""

    @property
    def peer(self) -> str:
        """The client's IP address, or ``local`` on a Unix socket."""

    @property
    def closing(self) -> bool:
        """Whether the listener is shutting down: the next answer must say that the connection ends."""

    @property
    def task(self) -> asyncio.Task[None] | None:
        """The task that answers the current request, if it has one."""

    async def make(self, head: Head, body: Body) -> tuple[bytes, bool]:
        """Run a request's handler; return the answer's bytes, and whether the connection ends with them."""

    def take(self, answer: bytes, *, ends: bool) -> None:
        """Send the answer of the current request, then go on with the next one."""

    def log_shared(self, head: Head, answer: bytes) -> None:
        """Log a request whose response was made for another one with the same head."""

    def again(self, head: Head) -> None:
        """Run the handler of a parked request whose time is up."""

    def served_by_aiohttp(self) -> bool:
        """Whether the connection was handed over to aiohttp's protocol."""

    def time_out(self, what: str) -> None:
        """Close the connection because a part of the request (``head``, ``body``) did not come in time."""

    def close(self) -> None:
        """Close the connection after what was written has been sent."""

    def abort(self) -> None:
        """Close the connection at once."""

    def cancel(self) -> None:
        """Cancel the current request and close the connection."""
