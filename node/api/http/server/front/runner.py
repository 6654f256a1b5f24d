"""The runner that serves an aiohttp application through this package's connections instead of aiohttp's."""

from functools import partial
from typing import Any, cast, override

from aiohttp import web

from node.api.http.server.front.connection import LONG_HEAD_BYTES_MAX, Connection
from node.api.http.server.front.guards import FrontOptions
from node.api.http.server.front.listener import HttpListener
from node.api.http.server.front.long_heads import handle_if_bounded
from node.api.http.server.pipeline import Pipeline

AIOHTTP_IDLE_S = 120.0
"""aiohttp closes its own connections this long after the last response, unless a complete head has arrived."""


class FrontRunner(web.AppRunner):
    """An aiohttp application runner whose sites serve each client with a `Connection`."""

    def __init__(
        self,
        app: web.Application,
        pipeline: Pipeline,
        options: FrontOptions,
        streams: tuple[str, ...],
    ) -> None:
        # A handler is cancelled when its client hangs up: a blocking query ends, and the end of a sidecar's stream
        # is seen at once.
        super().__init__(
            app,
            handler_cancellation=True,
            access_log=None,
            shutdown_timeout=1.0,
            keepalive_timeout=AIOHTTP_IDLE_S,
            max_line_size=LONG_HEAD_BYTES_MAX,
            max_field_size=LONG_HEAD_BYTES_MAX,
            auto_decompress=False,  # `read_body` decompresses; aiohttp would return 500 for a corrupt body
        )
        self._pipeline = pipeline
        self._options = options
        self._streams = streams
        self._listener: HttpListener | None = None
        self._factory: Any = None

    @property
    @override
    def server(self) -> Any:
        """The protocol factory that sites listen with; None before `setup`."""
        return self._factory

    @property
    def listener(self) -> HttpListener:
        """The state shared by all connections. Call `setup` first."""
        assert self._listener is not None
        return self._listener

    @override
    async def setup(self) -> None:
        """Create the listener."""
        await super().setup()
        server = cast(web.Server, super().server)
        server.request_handler = partial(handle_if_bounded, server.request_handler)
        self._listener = HttpListener(self.app, self._pipeline, server, self._options, self._streams)
        self._factory = partial(Connection, self._listener)

    @override
    async def cleanup(self) -> None:
        """Stop accepting, and drain before aiohttp's own shutdown, which discards whatever arrives during it."""
        for site in self.sites:
            await site.stop()
        if self._listener is not None:
            await self._listener.drain()
        await super().cleanup()

    @override
    async def shutdown(self) -> None:
        """End streams, then all other connections."""
        await super().shutdown()
        if self._listener is not None:
            await self._listener.shutdown(1.0)
