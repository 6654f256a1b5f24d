"""An agent whose responses to a starting sidecar the test chooses."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
from aiohttp import web

from raftstate.model.proxy.sidecar import SidecarAck, SidecarSelf, SidecarUpdate, SidecarUpstream
from raftstate.model.wire import to_json
from tests.support.trust.certs import TRUST_DOMAIN, TestCA


class ScriptedAgent:
    """Takes one sidecar's registration and sends it a whole configuration; remembers what it was asked."""

    def __init__(self) -> None:
        self.ca = TestCA()
        self.definition: dict[str, Any] = {}
        self.deregistered: list[str] = []
        self.refuse = ""
        self.address = ""
        self.end = asyncio.Event()
        self.on_drain: Callable[[], bool] = bool
        self.drained: list[bool] = []
        """What ``on_drain`` returned when the sidecar said first that it takes no new calls."""
        self.listeners: tuple[SidecarUpstream, ...] = ()
        """A gateway's."""

    async def stream(self, request: web.Request) -> web.StreamResponse:
        """Answer as the agent does."""
        if self.refuse:
            return web.Response(status=409, text=self.refuse)
        self.definition = await request.json()
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(to_json(self.update()) + b"\n")
        await self.end.wait()
        return response

    def update(self) -> SidecarUpdate:
        """Return the first line, made from the registration."""
        proxy = self.definition["Proxy"]
        name, instance = proxy["DestinationServiceName"], proxy["DestinationServiceID"]
        return SidecarUpdate(
            version=1,
            self=SidecarSelf(
                proxy_id=self.definition["ID"], service=name, service_id=instance, node="n", datacenter="dc1",
                trust_domain=TRUST_DOMAIN, public_address="127.0.0.1", public_port=self.definition["Port"],
                local_address="127.0.0.1", local_port=proxy["LocalServicePort"],
            ),
            leaf=self.ca.leaf(name, instance),
            roots=(self.ca.root_pem,),
            intentions=(),
            default_allow=False,
            revocations=(),
            upstreams=tuple(
                SidecarUpstream(
                    name=one["UpstreamName"], service="", bind_address="127.0.0.1", bind_port=one["LocalBindPort"],
                    error="nothing is called so",
                )
                for one in proxy["Upstreams"]
            )
            + self.listeners,
        )  # fmt: skip

    async def answer(self, request: web.Request) -> web.Response:
        """Take what the sidecar reports."""
        body = await request.read()
        if body and msgspec.json.decode(body, type=SidecarAck).draining and not self.drained:
            self.drained.append(self.on_drain())
        return web.Response()

    async def deregister(self, request: web.Request) -> web.Response:
        """Note it."""
        self.deregistered.append(request.match_info["id"])
        return web.Response()


@asynccontextmanager
async def scripted() -> AsyncIterator[ScriptedAgent]:
    """Serve a scripted agent."""
    agent = ScriptedAgent()
    app = web.Application()
    app.router.add_post("/v1/agent/connect/proxy/{id}/stream", agent.stream)
    app.router.add_put("/v1/agent/service/deregister/{id}", agent.deregister)
    app.router.add_put("/v1/agent/connect/answer/{id}", agent.answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    agent.address = f"127.0.0.1:{runner.addresses[0][1]}"
    try:
        yield agent
    finally:
        agent.end.set()
        await runner.cleanup()


UNVERIFIED = [
    (403, b"reworded", {"X-Lictor-Reason": "token-unverified"}),
    (403, b"Permission denied: the token cannot be checked now, as no server answers; try again", {}),
]
