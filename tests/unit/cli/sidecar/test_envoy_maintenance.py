"""An Envoy that drained while its agent stopped must not stay in maintenance mode after a restart."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

from cli.sidecar.envoy_run import EnvoyPlan, EnvoyRun

CHECK = "_service_maintenance:web-proxy"
ROW = {
    "ID": "web-proxy",
    "Port": 20000,
    "Proxy": {"DestinationServiceName": "web", "DestinationServiceID": "web-1", "Upstreams": []},
}


@dataclass
class FakeAgent:
    checks: dict[str, Any] = field(default_factory=dict)
    wait_s: float = 0

    def get(self, path: str) -> Any:
        return SimpleNamespace(json=lambda: self.checks)

    def put(self, path: str, body: None, query: dict[str, str]) -> None:
        if query["enable"] == "true":
            self.checks[CHECK] = {"Notes": query.get("reason", "")}
        else:
            del self.checks[CHECK]


class ReadyEnvoy(EnvoyRun):
    def __init__(self, agent: FakeAgent) -> None:
        super().__init__(EnvoyPlan("envoy", ROW, "127.0.0.1", True, {}, 1), cast(Any, agent))

    def _admin_address(self) -> str:
        return "127.0.0.1:19000"

    async def _admin_request(self, admin: Any, method: str, path: str) -> str:
        return {"listeners": "public::", "ready": "LIVE"}.get(path, "")


def restart(agent: FakeAgent) -> None:
    """Drain one run without letting it clean up, and start another."""
    ReadyEnvoy(agent)._begin_maintenance()
    assert CHECK in agent.checks
    asyncio.run(ReadyEnvoy(agent)._print_ready(cast(Any, None)))


def test_a_restart_ends_maintenance_left_by_a_drain() -> None:
    agent = FakeAgent()
    restart(agent)
    assert agent.checks == {}


def test_a_restart_keeps_an_operators_maintenance() -> None:
    agent = FakeAgent({CHECK: {"Notes": "disk replacement"}})
    restart(agent)
    assert agent.checks == {CHECK: {"Notes": "disk replacement"}}
