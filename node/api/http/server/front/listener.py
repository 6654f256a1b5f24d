"""The state shared by all connections of the HTTP listener, and their shutdown."""

import asyncio
import ipaddress

from aiohttp import web

from node.api.http.requests.context import CONTEXT
from node.api.http.server.front.blocking_queries import ParkedQueries
from node.api.http.server.front.client import Client
from node.api.http.server.front.guards import Admission, Deadlines, FrontOptions
from node.api.http.server.front.heads import HeadCache, is_blocking_query
from node.api.http.server.front.intake import Intake
from node.api.http.server.front.repeated_reads import StaleRead
from node.api.http.server.front.routing import Router
from node.api.http.server.pipeline import Pipeline
from node.host.draining import drain

Network = ipaddress.IPv4Network | ipaddress.IPv6Network
LINGER_S = 2.0
LINGERING_MAX = 256


class HttpListener:
    """Limits, caches and parked queries of one listener."""

    def __init__(
        self,
        app: web.Application,
        pipeline: Pipeline,
        server: web.Server,
        options: FrontOptions,
        streams: tuple[str, ...],
    ) -> None:
        self.acls_disabled = app[CONTEXT].access is None
        """Whether ACLs are disabled, so that a response depends only on the request head."""
        self.loop = asyncio.get_running_loop()
        self.app = app
        self.router = Router(app)
        self.serve = pipeline.serve
        self.create_aiohttp_protocol = server
        self._aiohttp_handler = server.request_handler
        server.request_handler = self._handle_for_aiohttp
        self._streams = streams
        self._aiohttp_requests = 0
        """How many requests that will end soon aiohttp is handling."""
        self.stale_read: StaleRead = app[CONTEXT].unfiltered.query_now
        self.parking = ParkedQueries(app[CONTEXT].options.default_wait_s)
        self.read_intake = Intake()
        self.write_intake = Intake()
        """Separate, so that a session renewal does not wait behind a burst of reads."""
        self.request_log = app[CONTEXT].request_log
        self.heads = HeadCache(streams)
        self.closing = False
        self.networks: dict[str, Network] = {}
        """Maps a listen address to the only network from which clients may connect to it."""
        self.connections: set[Client] = set()
        self.admission = Admission(options)
        self.head_deadlines = Deadlines[Client](options.head_timeout_s, lambda client: client.time_out("head"))
        self.body_deadlines = Deadlines[Client](options.body_timeout_s, lambda client: client.time_out("body"))
        self.idle_deadlines = Deadlines[Client](options.idle_timeout_s, lambda client: client.close())
        self.write_deadlines = Deadlines[Client](options.write_timeout_s, lambda client: client.abort())
        self._lingering = Deadlines[Client](LINGER_S, lambda client: client.close())
        self._deadlines = (
            self.head_deadlines, self.body_deadlines, self.idle_deadlines, self.write_deadlines, self._lingering,
        )  # fmt: skip

    async def _handle_for_aiohttp(self, request: web.BaseRequest) -> web.StreamResponse:
        ends_soon = not (request.path.startswith(self._streams) or is_blocking_query(request.raw_path))
        self._aiohttp_requests += ends_soon
        try:
            response = await self._aiohttp_handler(request)
        finally:
            self._aiohttp_requests -= ends_soon
        if self.closing:
            response.force_close()
        return response

    def add_connection(self, connection: Client, address: str, local: str) -> tuple[int, str, str] | None:
        """Add a connection from `address` to `local`. Return None, or (status, reason, text) if it is rejected."""
        self.connections.add(connection)
        network = self.networks.get(local) if self.networks else None
        if network is not None and ipaddress.ip_address(address.partition("%")[0]) not in network:
            return 403, "Forbidden", f"Only clients in {network} may use this address"
        return self.admission.admit(address)

    def remove_connection(self, connection: Client, address: str | None) -> None:
        """Remove a connection. ``address``: the address it was counted under; None if it was rejected."""
        self.connections.discard(connection)
        for deadlines in self._deadlines:
            deadlines.cancel(connection)
        if address is not None:
            self.admission.release(address)

    def linger(self, connection: Client) -> bool:
        """Close a rejected connection after `LINGER_S`. Return False if too many are lingering already."""
        if len(self._lingering) >= LINGERING_MAX:
            return False
        self._lingering.start(connection)
        return True

    async def drain(self) -> None:
        """Serve one more request on each connection, and end blocking queries. Stop accepting connections first."""
        self.closing = True
        self.parking.release()
        await drain(self.connections, self._is_busy)

    def _is_busy(self) -> bool:
        awaited = len(self.head_deadlines) + len(self.body_deadlines) + self._aiohttp_requests
        awaited += len(self.read_intake) + len(self.write_intake)
        return awaited > 0 or any(connection.is_busy for connection in self.connections)

    async def shutdown(self, timeout_s: float) -> None:
        """Close all connections except aiohttp's. Requests in flight get ``timeout_s`` to finish."""
        self.closing = True
        await self.parking.close()
        fast_path = [item for item in self.connections if not item.served_by_aiohttp()]
        tasks = [item.task for item in fast_path if item.task is not None]
        for connection in fast_path:
            if connection.task is None:
                connection.close()
        if tasks:
            await asyncio.wait(tasks, timeout=timeout_s)
        for connection in fast_path:
            connection.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=timeout_s)
        for deadlines in self._deadlines:
            deadlines.close()
