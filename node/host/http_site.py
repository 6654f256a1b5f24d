"""An aiohttp site that accepts connections like the node's other listeners."""

import asyncio
import socket
from collections.abc import Sequence
from typing import cast, override

from aiohttp import web

from node.host.accepting import ProtocolServer, ServerTls


class HttpSite(web.BaseSite):
    """Serves a runner on listening sockets, and closes them when it stops."""

    def __init__(
        self, runner: web.BaseRunner, sockets: Sequence[socket.socket], tls: ServerTls | None = None
    ) -> None:
        super().__init__(runner)
        self._tls = tls
        self._sockets = sockets

    @property
    @override
    def name(self) -> str:
        """The listener's name in logs."""
        return "http" if self._tls is None else "https"

    @override
    async def start(self) -> None:
        """Start accepting."""
        await super().start()
        assert self._runner.server is not None
        server = ProtocolServer(self.name, self._sockets, self._runner.server, self._tls)
        self._server = cast(asyncio.AbstractServer, server)  # aiohttp uses only `sockets` and `close`
