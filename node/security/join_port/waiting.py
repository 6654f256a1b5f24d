"""The HTTP API of an agent that has no cluster yet. It waits for an address from ``agent/join``."""

import logging
import socket
from typing import Any

from aiohttp import web

from node.config.settings import NodeConfig, is_loopback
from node.config.trusted_network import ADVICE
from node.host.http_site import HttpSite
from node.host.listeners import LISTENERS, Endpoint
from node.security.join_port.discovery import DiscoveredCluster
from node.security.join_port.port import JoinPort
from node.version import CONSUL_VERSION

log = logging.getLogger("lictor.join")

NO_CLUSTER = "No known Consul servers: this agent is waiting for `lictor join ADDRESS`"
NO_DEV_SERVER = (
    "cannot join {}: this agent has no `encrypt` key, so it can only join a -dev server on loopback that has none "
    "either, and no such server responded. To join any other cluster, set the same `encrypt` key on all agents; "
    f"or, {ADVICE}"
)
ALIVE = 1
WAITING_TAG = "waiting"
"""The member tag of an agent that has not joined yet."""


class WaitingApi:
    """Serves local programs until the agent has found its cluster."""

    def __init__(self, node: NodeConfig, port: JoinPort) -> None:
        self._node = node
        self._port = port
        self._addresses: list[str] = []
        self._sockets: dict[socket.socket, Endpoint] = {}
        app = web.Application()
        app.router.add_put("/v1/agent/join/{address:.*}", self._join)
        app.router.add_get("/v1/agent/members", self._members)
        app.router.add_get("/v1/agent/self", self._self)
        app.router.add_route("*", "/{path:.*}", self._reject)
        self._runner = web.AppRunner(app, access_log=None)

    async def start(self) -> None:
        """Listen on loopback only, even if the agent's API will later be exposed further. Raises OSError."""
        await self._runner.setup()
        if not self._node.http_port:
            return
        configured = (self._node.http_address, *self._node.http_more_addresses)
        for address in [item for item in configured if is_loopback(item)] or ["127.0.0.1"]:
            endpoint = Endpoint("http", address, self._node.http_port)
            sockets = LISTENERS.open(endpoint)
            self._sockets |= dict.fromkeys(sockets, endpoint)
            await HttpSite(self._runner, sockets).start()
        log.warning("join: %s knows no server and is waiting for: lictor join ADDRESS", self._node.name)

    async def cluster(self) -> DiscoveredCluster:
        """Return the cluster at the joined addresses, once enough of its servers respond."""
        cluster = await self._port.discover(self._addresses, 0, 0.0)
        await self._hand_over()
        return cluster

    async def _hand_over(self) -> None:
        """Stop accepting connections. They wait in the sockets' queues for the agent's real API."""
        while self._sockets:
            sock, endpoint = self._sockets.popitem()
            LISTENERS.keep(endpoint, sock)
        for site in self._runner.sites:
            await site.stop()

    async def stop(self) -> None:
        """Stop listening."""
        await self._runner.cleanup()

    async def _join(self, request: web.Request) -> web.Response:
        address = request.match_info["address"]
        if not await self._port.is_reachable(address):
            text = (
                NO_DEV_SERVER if self._port.loopback_only else "no agent with the same `encrypt` key responds at {}"
            )
            return web.Response(status=500, text=text.format(address))
        self._addresses.append(address)
        if await self._port.poll(self._addresses) is not None:
            await self._hand_over()
        response = web.Response()
        response.force_close()  # the client's next request may be for the real API
        return response

    async def _members(self, _request: web.Request) -> web.Response:
        return web.json_response([self._member()])

    async def _self(self, _request: web.Request) -> web.Response:
        """Return the part of ``/v1/agent/self`` that is known without a cluster."""
        local = self._port.local
        config = {"Datacenter": local.datacenter, "NodeName": local.node, "Server": local.server}
        return web.json_response({"Config": config | {"Version": CONSUL_VERSION}, "Member": self._member()})

    def _member(self) -> dict[str, Any]:
        local = self._port.local
        tags = {"role": "consul" if local.server else "node", "dc": local.datacenter, WAITING_TAG: "1"}
        return {"Name": local.node, "Addr": local.address, "Port": local.join_port, "Tags": tags, "Status": ALIVE}

    async def _reject(self, _request: web.Request) -> web.Response:
        return web.Response(status=500, text=NO_CLUSTER)
