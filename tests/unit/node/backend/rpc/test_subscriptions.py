"""Subscriptions have their own limit, are paced by the agent, and are started in slices by the server."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from node.agent.proxy_config.plan_instances import PlanInstances
from node.agent.servers import subscriptions
from node.backend.fairness import scheduler
from node.backend.interface import ViewEvent
from node.backend.protocol import wire
from node.backend.rpc.client import ClientConnection
from node.backend.rpc.methods import Call, Feed, Methods
from node.backend.rpc.server import SUBSCRIPTIONS_FACTOR
from node.backend.state_reads.live_views import Views, ViewSet
from node.config.settings import Limits
from node.server.rpc.methods import is_essential
from tests.support.api.rpc import rpc_ends
from tests.support.nodes.bare_parts import rpc_backend
from tests.support.promises import PATIENCE_S, eventually

CALLS_MAX = 16
LIMIT = SUBSCRIPTIONS_FACTOR * CALLS_MAX


class Agent:
    """An agent's views, connected to a server that responds to every subscription with no rows."""

    link: ClientConnection

    def __init__(self) -> None:
        self.started: list[str] = []
        self.problems: list[str] = []
        self.methods = Methods()
        self.methods.add_feed(wire.SUBSCRIBE, self._feed, is_essential)
        self.methods.add("echo", self._echo)
        self.backend = rpc_backend(self, self.problems.append)
        self.views = Views(self.backend)

    def _feed(self, call: Call, feed: Feed) -> bool:
        self.started.append(wire.decode(call.body, wire.SubscribeRequest).name)
        feed.send(ViewEvent(1, True, {}).packed)
        return True

    async def _echo(self, call: Call) -> bytes:
        return call.body

    async def connection(self, timeout_s: float) -> ClientConnection:
        return self.link

    def upstreams(self, count: int, prefix: str = "s") -> list[Any]:
        return [self.views.acquire("health.connect", {"service": f"{prefix}{n}"}) for n in range(count)]


@asynccontextmanager
async def connected(directory: Path, calls_max: int = CALLS_MAX) -> AsyncIterator[Agent]:
    agent = Agent()
    async with rpc_ends(directory, agent.methods, limits=Limits(rpc_inflight_max=calls_max)) as ends:
        agent.link = await ends.dial()
        yield agent
        await agent.views.close()
        await agent.backend.close()
        agent.link.close()


async def test_exhausted_subscriptions_are_reported_block_nothing_else_and_recover(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subscriptions, "RETRY_S_MIN", 3600.0)  # so that only a freed subscription causes a retry
    monkeypatch.setattr(subscriptions, "RECOVERED_AFTER_S", 0.01)
    async with connected(tmp_path) as agent:
        accepted, rejected = agent.upstreams(LIMIT), agent.upstreams(10, "late")
        await eventually(lambda: len(agent.started) == LIMIT and bool(agent.problems))
        assert f"limit of {LIMIT} subscriptions" in agent.problems[0]
        assert await agent.link.call("echo", b"ok", PATIENCE_S) == b"ok"
        for name in ("intentions.match", "connect.revocations", "health.service"):
            assert await agent.views.acquire(name).ready(PATIENCE_S)
        assert not any(view.is_loaded for view in rejected)

        for view in accepted:
            agent.views.release(view)
        agent.views.keep_idle(False)
        await eventually(lambda: all(view.is_loaded for view in rejected) and agent.problems[-1] == "")


async def test_subscriptions_are_sent_in_batches_and_revocations_do_not_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connected(tmp_path, 4096) as agent:
        pong = asyncio.Event()
        monkeypatch.setattr(agent.link, "ping", pong.wait)
        agent.upstreams(200)
        assert await agent.views.acquire("intentions.match").ready(PATIENCE_S)
        assert agent.started == ["health.connect"] * subscriptions.BATCH_SIZE + ["intentions.match"]
        pong.set()
        await eventually(lambda: len(agent.started) == 201)


async def test_a_call_does_not_wait_for_earlier_subscriptions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scheduler, "SLICE_S", 1e-9)  # one subscription per loop iteration
    monkeypatch.setattr(subscriptions, "BATCH_SIZE", 1000)  # as an older agent sends them
    async with connected(tmp_path, 4096) as agent:
        started_before: list[int] = []
        agent.methods.add_immediate("heartbeat", lambda _: started_before.append(len(agent.started)) or b"")
        agent.upstreams(500)
        await asyncio.sleep(0)
        await agent.link.call("heartbeat", b"", PATIENCE_S)
        assert started_before[0] < 250
        await eventually(lambda: len(agent.started) == 500)


async def test_the_instances_of_a_listeners_synthetic_service_are_not_subscribed_to(tmp_path: Path) -> None:
    async with connected(tmp_path) as agent:
        instances = PlanInstances(ViewSet(agent.views, lambda: None))
        for service in ("/edge/web", "api"):
            instances.prefetch(service)
        assert len(agent.views) == 1
        instances.close()
