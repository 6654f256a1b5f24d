"""The HTTP API of an agent that has no cluster yet. It waits for an address from ``agent/join``."""

from __future__ import annotations

import logging

from aiohttp import web

from node.config import NodeConfig, is_loopback
from node.host.inherited_listeners import LISTENERS
from node.join_port.port import JoinPort

log = logging.getLogger("lictor.join")

NO_CLUSTER = "No known Consul servers: this agent is waiting for `lictor join ADDRESS`"


class WaitingApi:
    """Serves local programs until the agent has joined. Addresses that respond are added to `addresses`."""

    def __init__(self, node: NodeConfig, port: JoinPort) -> None:
        self._node, self._port = node, port
        self.addresses: list[str] = []
        app = web.Application()
        app.router.add_put("/v1/agent/join/{address:.*}", self._join)
        app.router.add_get("/v1/agent/members", self._members)
        app.router.add_route("*", "/{path:.*}", self._reject)
        self._runner = web.AppRunner(app, access_log=None)

    async def start(self) -> None:
        """Listen on loopback only, even if the agent's API will later be exposed further. Raises OSError."""
        await self._runner.setup()
        if not self._node.http_port:
            return
        configured = (self._node.http_address, *self._node.http_more_addresses)
        for address in [item for item in configured if is_loopback(item)] or ["127.0.0.1"]:
            await web.SockSite(self._runner, LISTENERS.tcp("http", address, self._node.http_port)).start()
        log.warning("join: %s knows no server and is waiting for: lictor join ADDRESS", self._node.name)

    async def stop(self) -> None:
        """Stop listening."""
        await self._runner.cleanup()

    async def _join(self, request: web.Request) -> web.Response:
        address = request.match_info["address"]
        if not await self._port.is_reachable(address):
            return web.Response(status=500, text=f"no agent with the same `encrypt` key responds at {address}")
        self.addresses.append(address)
        return web.Response()

    async def _members(self, _request: web.Request) -> web.Response:
        return web.json_response([])

    async def _reject(self, _request: web.Request) -> web.Response:
        return web.Response(status=500, text=NO_CLUSTER)
