"""An aiohttp site that accepts connections like the node's other listeners."""

import asyncio
import socket
import ssl
from collections.abc import Sequence
from typing import cast, override

from aiohttp import web

from node.host.accepting import ProtocolServer


class HttpSite(web.BaseSite):
    """Serves a runner on listening sockets, and closes them when it stops."""

    def __init__(
        self, runner: web.BaseRunner, sockets: Sequence[socket.socket], tls: ssl.SSLContext | None = None
    ) -> None:
        super().__init__(runner, ssl_context=tls)
        self._sockets = sockets

    @property
    @override
    def name(self) -> str:
        """The listener's name in logs."""
        return "http" if self._ssl_context is None else "https"

    @override
    async def start(self) -> None:
        """Start accepting."""
        await super().start()
        assert self._runner.server is not None
        server = ProtocolServer(self.name, self._sockets, self._runner.server, self._ssl_context)
        self._server = cast(asyncio.AbstractServer, server)  # aiohttp uses only `sockets` and `close`
