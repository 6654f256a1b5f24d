"""gRPC apps behind sidecars, and a caller."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import grpc
import grpc.aio
import msgspec

from tests.support.apps.grpc_echo import UNARY, GrpcEcho
from tests.support.sidecars.agentless import Mesh
from tests.support.traffic.instances import Stage

GRPC = {"Config": {"protocol": "grpc"}}


class GrpcStage(Stage):
    """Instances that are gRPC servers."""

    def __init__(self, mesh: Mesh) -> None:
        super().__init__(mesh)
        self.entries["proxy-defaults", "global"] = GRPC
        self.echoes: dict[str, GrpcEcho] = {}

    async def echo(self, instance: str, version: str = "", service: str = "backend") -> GrpcEcho:
        echo = self.echoes[instance] = GrpcEcho(instance)
        await echo.server.start()
        server = await self.add(service, instance, version, echo.port)
        me = server.sidecar.config.self
        assert me is not None
        await server.push(self=msgspec.structs.replace(me, protocol="grpc"))
        return echo

    @contextlib.asynccontextmanager
    async def channel(self) -> AsyncIterator[grpc.aio.Channel]:
        target = f"127.0.0.1:{self.client.ports.upstreams['backend']}"
        options = [("grpc.max_receive_message_length", -1), ("grpc.enable_retries", 0)]
        async with grpc.aio.insecure_channel(target, options=options) as channel:
            yield channel

    def leases(self) -> int:
        """The calls that the load balancers count as in flight."""
        upstream = self.client.sidecar.upstreams.by_name["backend"]
        return sum(one.active for each in upstream.cluster.balancers.values() for one in each.instances.values())


@contextlib.asynccontextmanager
async def stage(*instances: str) -> AsyncIterator[GrpcStage]:
    """Start instances given as ``id:version``, such as ``b1:v1``."""
    async with Mesh() as mesh, asyncio.timeout(60):
        made = GrpcStage(mesh)
        for instance in instances:
            name, _, version = instance.partition(":")
            await made.echo(name, version)
        await made.caller()
        try:
            yield made
        finally:
            for echo in made.echoes.values():
                await echo.server.stop(0)


async def counted(channel: grpc.aio.Channel, calls: int, method: str = UNARY, **more: Any) -> Counter[bytes]:
    answers = await asyncio.gather(*(channel.unary_unary(method)(b"", **more) for _ in range(calls)))
    return Counter(answers)
