"""An agent acknowledges only what the handover's snapshot has, and holds requests until the handover has ended."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from node.backend.state_reads.live_views import Views
from node.errors import NoPath
from node.migration import forwarder
from node.migration.forwarder import Forwarder
from node.migration.ownership import Handling
from raftstate.model.rows.migration import ConsulServers, Phase
from raftstate.state import commands as c
from tests.support.api.local_backend import LocalBackend
from tests.support.timing.virtual_time import in_virtual_time
from tests.unit.node.migration.support_clusters import URLS

CONSUL_S = 2.0
"""How long Consul takes to respond."""
KEY, RENEWAL = "/v1/kv/a", "/v1/session/renew/s1"
PAUSE = (Phase.DRAINING, Phase.FROZEN, Phase.LOADED)


class Agent:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(forwarder, "ConsulClient", lambda *files: self)
        monkeypatch.setattr(forwarder, "read_body", AsyncMock(return_value=b""))
        monkeypatch.setattr(forwarder, "caller_secret", lambda ctx, request: "")
        self._backend = LocalBackend()
        self._forwarder = Forwarder("", "", print)
        self.forwarded: list[dict[str, str]] = []
        """The headers of each request that Consul got."""

    async def request(self, servers: Any, method: str, target: str, headers: Any, *body: object) -> Any:
        self.forwarded.append(headers)
        await asyncio.sleep(CONSUL_S)
        return SimpleNamespace(status=200, headers={}, body=b"[]")

    async def write(self, *commands: c.Command) -> None:
        for command in commands:
            (await self._backend.apply(command)).unwrap()

    async def enter(self, *phases: Phase) -> None:
        await self.write(c.StartMigration(ConsulServers(URLS)), *(c.SetMigrationPhase(phase, "") for phase in phases))

    async def send(self, method: str, path: str) -> asyncio.Task[web.Response | None]:
        """Start a request, and return halfway through Consul's time."""
        agent = SimpleNamespace(views=Views(self._backend))
        options = SimpleNamespace(large_body_bytes_max=100)
        ctx = SimpleNamespace(agent=agent, unfiltered=self._backend, access=object(), options=options)
        task = asyncio.create_task(self._forwarder.serve(ctx, make_mocked_request(method, path), Handling.FORWARD))
        await asyncio.sleep(CONSUL_S / 2)
        return task


@pytest.fixture
def agent(monkeypatch: pytest.MonkeyPatch) -> Agent:
    return Agent(monkeypatch)


@pytest.mark.parametrize(("phases", "status"), [((), 200), (PAUSE[:1], 200), (PAUSE[:2], 500), (PAUSE, 500)])
@in_virtual_time
async def test_a_write_is_not_acknowledged_after_the_freeze(agent: Agent, phases: tuple, status: int) -> None:
    await agent.enter()
    write = await agent.send("PUT", KEY)
    await agent.enter(*phases)
    assert (await write).status == status
    assert agent.forwarded == [{"X-Consul-Token": "anonymous"}], "not with the default token of Consul's server"


@pytest.mark.parametrize("method", ["GET", "PUT"])
@pytest.mark.parametrize("phases", [PAUSE[:1], PAUSE[:2], PAUSE])
@in_virtual_time
async def test_a_held_request_goes_to_consul_after_a_cancellation(agent: Agent, phases: tuple, method: str) -> None:
    await agent.enter(*phases)
    request = await agent.send(method, KEY)
    await asyncio.sleep(forwarder.HOLD_S_MAX - 2)
    assert agent.forwarded == []
    await agent.enter(Phase.RUNNING)
    assert (await request).status == 200


@in_virtual_time
async def test_once_lictor_owns_the_data_nothing_comes_from_consul(agent: Agent) -> None:
    await agent.enter()
    interrupted = await agent.send("GET", KEY)
    await agent.enter(*PAUSE)
    held = [await agent.send("PUT", path) for path in (KEY, RENEWAL)]
    await agent.write(c.EndMigration(""))
    assert await asyncio.gather(interrupted, *held) == [None] * 3
    assert len(agent.forwarded) == 1


@in_virtual_time
async def test_a_renewal_passes_the_freeze_unless_the_handover_ends_meanwhile(agent: Agent) -> None:
    await agent.enter(*PAUSE[:2])
    assert (await (await agent.send("PUT", RENEWAL))).status == 200
    renewal = await agent.send("PUT", RENEWAL)
    await agent.enter(Phase.LOADED)
    await agent.write(c.EndMigration(""))
    assert await renewal is None


@in_virtual_time
async def test_a_request_is_not_held_forever(agent: Agent) -> None:
    await agent.enter(*PAUSE)
    with pytest.raises(NoPath, match="was not run"):
        await (await agent.send("PUT", KEY))
    assert agent.forwarded == []
