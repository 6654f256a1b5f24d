"""Mesh gateways in the linked clusters of `tests.support.nodes.federation`, all in this process."""

import asyncio
from contextlib import AsyncExitStack

from cli.api.client import Api
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.run import Runner
from proxy.roles.options import SidecarOptions
from proxy.runtime.proxy import Proxy
from raftstate.model.proxy.observations import RelayState
from raftstate.model.rows.catalog import KIND_MESH_GATEWAY
from tests.support.nodes.federation import Datacenter
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S


class Gateway:
    """One instance of the service ``mesh-gateway``."""

    def __init__(self, stack: AsyncExitStack, datacenter: Datacenter, instance: str = "gateway-1") -> None:
        self._stack, self._datacenter, self.instance = stack, datacenter, instance
        (self.port,) = free_ports(1)
        self.runner: Runner
        self._task: asyncio.Task[int] | None = None

    async def start(self, *, wan_port: int = 0, token: str = "", drain_s: float = 0) -> Gateway:
        """Register and start the gateway. ``wan_port``: the port that it advertises to other clusters."""
        datacenter = self._datacenter
        wan = {"wan": {"Address": "127.0.0.1", "Port": wan_port or self.port}}
        body = {"Name": KIND_MESH_GATEWAY, "ID": self.instance, "Kind": KIND_MESH_GATEWAY, "Port": self.port}
        await datacenter.put("/v1/agent/service/register", body | {"TaggedAddresses": wan})
        plan = SidecarPlan(
            KIND_MESH_GATEWAY,
            self.instance,
            0,
            serving=SidecarOptions(mesh_gateway_addresses=(("127.0.0.1", self.port),)),
            gateway=KIND_MESH_GATEWAY,
            drain_s=drain_s,
            preserved_fields={},
        )
        address = datacenter.config.node("server-1").http_endpoint
        self.runner = Runner(plan, Api(f"http://{address}", token=token or datacenter.token))
        task = self._task = asyncio.ensure_future(self.runner.run())
        self._stack.push_async_callback(self.stop)
        ready = asyncio.ensure_future(self.runner.ready.wait())
        await asyncio.wait((task, ready), timeout=PATIENCE_S, return_when=asyncio.FIRST_COMPLETED)
        ready.cancel()
        if task.done():
            await self.stop()
        assert self.runner.ready.is_set()
        return self

    async def stop(self) -> None:
        """Stop the gateway. It stays registered."""
        if (task := self._task) is not None:
            self._task = None
            self.runner.stopping.set()
            await task

    @property
    def proxy(self) -> Proxy:
        assert isinstance(self.runner.sidecar, Proxy)
        return self.runner.sidecar

    @property
    def state(self) -> RelayState:
        """What the gateway reports to its agent."""
        state = self.proxy.report().observations.relay
        assert state is not None
        return state

    def count(self, metric: str, **labels: str) -> int:
        """Return the sum of a counter's series with these labels."""
        series = self.proxy.metrics.counters.items()
        return sum(value for (name, own), value in series if name == metric and labels.items() <= set(own))

    def relayed(self, direction: str) -> int:
        """Return the number of connections that it has relayed ``inbound`` or ``outbound``."""
        return self.count("lictor_mesh_gateway_connections_total", direction=direction)
