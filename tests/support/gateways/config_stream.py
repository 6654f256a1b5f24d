"""A gateway's configuration stream from its agent."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from typing import Any

import msgspec

from node.api.http.writes.certificate_keys import with_sealed_keys
from raftstate.model.proxy.plan import Plan
from raftstate.model.proxy.sidecar import SidecarUpdate, SidecarUpstream
from raftstate.model.proxy.sidecar_changes import DeltaDecoder
from raftstate.model.proxy.sidecar_headers import CHANGES_HEADER
from raftstate.model.rows.catalog import Node as Host
from raftstate.model.rows.catalog import ServiceInstance
from raftstate.state import commands as c
from tests.support.api.http_api import Node
from tests.support.promises import PATIENCE_S
from tests.support.state.large_entries import Body, batch_of


class Stream:
    """A gateway's end of its configuration stream."""

    def __init__(self, node: Node, lines: AsyncIterator[bytes]) -> None:
        self.node, self._lines = node, lines
        self.known = SidecarUpdate(0)
        self.bytes = 0
        self._delta_decoder = DeltaDecoder()

    @property
    def listener(self) -> SidecarUpstream:
        return (self.known.upstreams or (SidecarUpstream("", "", "", 0),))[0]

    @property
    def plan(self) -> Plan:
        return self.listener.plan or Plan("")

    async def write(self, *bodies: Body) -> None:
        (await self.node.backend.apply(await with_sealed_keys(self.node.backend, batch_of(bodies)))).unwrap()

    async def register(self, row: ServiceInstance) -> None:
        (await self.node.backend.apply(c.CatalogRegister(Host("other", "10.0.0.2"), row))).unwrap()

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                line = await anext(self._lines)
                self.bytes += len(line)
                update = self._delta_decoder.apply_delta(msgspec.json.decode(line, type=SidecarUpdate))
                sections = msgspec.structs.asdict(update).items()
                self.known = msgspec.structs.replace(self.known, **{k: v for k, v in sections if v is not None})


@asynccontextmanager
async def streaming(node: Node, kind: str, upstreams: Sequence[Body] = ()) -> AsyncIterator[Stream]:
    await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": kind, "Port": 8443})
    proxy = {"DestinationServiceName": "edge", "DestinationServiceID": "edge", "Upstreams": upstreams}
    body = {"Name": "edge-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy}
    response = await node.stream("/v1/agent/connect/proxy/edge-sidecar-proxy/stream", body, **{CHANGES_HEADER: "1"})

    async def lines() -> Any:
        rest = b""
        async for chunk in response.content.iter_any():
            *whole, rest = (rest + chunk).split(b"\n")
            for line in whole:
                yield line

    async with aclosing(lines()) as each:
        yield Stream(node, each)
