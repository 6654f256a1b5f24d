"""Servers that keep an audit log."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import aiohttp

from tests.support.nodes.federation import Datacenter
from tests.support.nodes.released import ROOT, Agent
from tests.support.promises import PATIENCE_S, eventually

SERVERS = ("server-1", "server-2", "server-3")
LOG, SECRET = "/v1/operator/audit-log", "hunter2"


async def until(condition: Callable[[], Awaitable[Any]]) -> Any:
    """Return a condition's first true result. Nodes may be down meanwhile."""
    return await eventually(condition, 4 * PATIENCE_S, ignoring=(aiohttp.ClientError, AssertionError))


@dataclass
class World:
    primary: Datacenter
    secondary: Datacenter
    processes: dict[str, Agent]
    alice: Any = None

    async def records(self, query: str) -> list[Any]:
        records: list[Any] = (await self.primary.get(f"{LOG}?{query}", node="client-1"))["Records"]
        return records

    def start(self, name: str) -> None:
        self.processes[name] = Agent(ROOT, self.primary.config.path, name)

    async def leader(self) -> str:
        async def healthy() -> Any:
            health = await self.primary.get("/v1/operator/autopilot/health", node="client-1")
            for name in SERVERS:
                await self.primary.get("/v1/catalog/nodes", node=name)
            return health["FailureTolerance"] and next(row["Name"] for row in health["Servers"] if row["Leader"])

        return str(await until(healthy))
