"""A client's connection, as the other parts of the listener see it."""

import asyncio
from typing import Protocol

from node.api.http.requests.body import Body
from node.api.http.server.front.heads import Head


class Client(Protocol):
    """One open connection; `node.api.http.server.front.connection.Connection` is the implementation."""

    peer: str
    """The client's IP address, or ``local`` on a Unix socket."""
    is_secure: bool

    @property
    def transport(self) -> asyncio.Transport | None:
        """None once the connection is lost."""

    @property
    def task(self) -> asyncio.Task[None] | None:
        """The task that is handling the current request, if any."""

    @property
    def is_busy(self) -> bool:
        """Whether it has a request in progress that will end soon."""

    async def build_response(self, head: Head, body: Body) -> tuple[bytes, bool]:
        """Run a request's handler. Return the response's bytes, and whether to close the connection after them."""

    def send_response(self, response: bytes, *, close_after: bool) -> None:
        """Send the response to the current request, then continue with the next request."""

    def log_shared(self, head: Head, response: bytes) -> None:
        """Log a request that shares the response of an identical one."""

    def rerun_handler(self, head: Head) -> None:
        """Run the handler of a parked request that has timed out."""

    def served_by_aiohttp(self) -> bool:
        """Whether the connection was handed over to aiohttp's protocol."""

    def time_out(self, what: str) -> None:
        """Close the connection because the request's ``head`` or ``body`` timed out."""

    def close(self) -> None:
        """Close the connection after what was written has been sent."""

    def abort(self) -> None:
        """Close the connection immediately."""

    def cancel(self) -> None:
        """Cancel the current request and close the connection."""
