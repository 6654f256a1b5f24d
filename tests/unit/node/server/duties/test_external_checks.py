"""External node checks: agents run those that the servers assign, and take over from each other."""

import asyncio
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from node.agent import external
from node.agent.checks.ping import may_ping
from node.agent.external import ExternalChecker
from node.backend.interface import Applied
from node.backend.protocol.external_rpcs import ExternalCheck, ListExternal, RemoveInstance, ReportResult
from node.backend.selection.external_checks import CAPABILITIES_META, NODE_HEALTH
from node.config.agent_options import AgentOptions
from node.errors import Refused
from node.server.duties import external_checks
from raftstate.model.rows.catalog import CRITICAL, PASSING, SERF_HEALTH, Check, Node, ServiceInstance
from raftstate.state.commands import CatalogRegister, RegisterCheck, Txn
from tests.support.api.local_backend import LocalBackend
from tests.support.promises import eventually

OUTSIDE = {"external-node": "true"}


class Server(LocalBackend):
    """One server, with the agents that it hears of."""

    def __init__(self) -> None:
        super().__init__()
        self.agents: dict[str, ExternalChecker] = {}
        self.writes = 0

    async def apply(self, command: Any, **more: Any) -> Applied:
        self.writes += isinstance(command, Txn)
        return await super().apply(command, **more)

    async def register(
        self, node: str, *checks: Check, meta: Mapping[str, str] = OUTSIDE, service: ServiceInstance | None = None
    ) -> None:
        row = Node(node, "127.0.0.1", meta=dict(meta))
        (await self.apply(CatalogRegister(row, service, checks))).unwrap()

    async def join(self, name: str, offers: str = "checks,ping,local", external_checks: str = "local") -> None:
        """Have an agent join, and send heartbeats from then on."""
        await self.register(name, Check(name, SERF_HEALTH, status=PASSING), meta={CAPABILITIES_META: offers})
        options = AgentOptions(name, "127.0.0.1", Path(), external_checks=external_checks)
        self.agents[name] = ExternalChecker(self, options)

    async def kill(self, name: str) -> None:
        """End an agent, and have the leader miss its heartbeats."""
        await self.agents.pop(name).stop()
        (await self.apply(RegisterCheck(Check(name, SERF_HEALTH, status=CRITICAL)))).unwrap()

    def beat(self) -> bool:
        """Answer a heartbeat of each agent."""
        for name, agent in self.agents.items():
            agent.announce(self.external.version(name))
        return True

    def check(self, node: str, check_id: str) -> Check:
        row: Check = self.machine.store.checks.rows[node, check_id]
        return row

    async def checks(self) -> dict[str, ExternalCheck]:
        """Return the checks of the external nodes by id."""
        return {one.check_id: one for node in await self.external.list_nodes(ListExternal()) for one in node.checks}

    async def until(self, node: str, check_id: str, status: str) -> Check:
        await eventually(lambda: self.beat() and self.check(node, check_id).status == status)
        return self.check(node, check_id)


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Server]:
    monkeypatch.setattr(external_checks, "PAUSE_S_MAX", 0.0)
    made = Server()
    yield made
    for agent in made.agents.values():
        await agent.stop()


@asynccontextmanager
async def app() -> AsyncIterator[int]:
    """A program that takes connections, on the port that is returned."""
    listening = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
    async with listening:
        yield int(listening.sockets[0].getsockname()[1])


def tcp(port: int, **more: Any) -> Check:
    return Check("db", "tcp", "TCP", definition={"TCP": f"127.0.0.1:{port}", "Interval": "1s", **more})


async def test_a_service_that_dies_turns_critical_and_another_agent_takes_over(server: Server) -> None:
    for name in ("one", "two"):
        await server.join(name)
    async with app() as port:
        await server.register("db", tcp(port))
        assert (await server.until("db", "tcp", PASSING)).output == f"TCP connect 127.0.0.1:{port}: Success"
        checker = (await server.checks())["tcp"].checked_by
        await server.kill(checker)
        (other,) = server.agents
        await eventually(lambda: server.beat() and server.external.version(other))
        assert (await server.checks())["tcp"].checked_by == other != checker
    assert "Connection refused" in (await server.until("db", "tcp", CRITICAL)).output


async def test_a_service_that_returns_does_not_wait_for_its_next_check(server: Server) -> None:
    await server.join("one")
    with socket.socket() as service:
        service.bind(("127.0.0.1", 0))
        await server.register("db", tcp(service.getsockname()[1], Interval="1h"))
        await eventually(lambda: server.beat() and "Connection refused" in server.check("db", "tcp").output)
        service.listen()
        await server.until("db", "tcp", PASSING)


@pytest.mark.slow
async def test_results_are_written_only_when_they_change(server: Server) -> None:
    await server.join("one")
    async with app() as port:
        await server.register("db", tcp(port))
        await server.until("db", "tcp", PASSING)
        agent = server.agents["one"]
        running = agent._running["db", "tcp"]
        for _ in range(2):
            running.result = None
            await eventually(lambda: server.beat() and running.result is not None)
        assert server.writes == 1
        # Terraform registers what it registered before, with the status of that time.
        await server.register("db", tcp(port))
        await server.until("db", "tcp", PASSING)
        assert server.writes == 2


async def test_an_agent_writes_nothing_but_results_of_its_own_checks(server: Server) -> None:
    for name in ("one", "two"):
        await server.join(name)
    await server.register("db", tcp(1, DeregisterCriticalServiceAfter="1m0s"), Check("db", "by-hand", status=PASSING))
    checks = await server.checks()
    assert checks["by-hand"].checked_by == "" != checks["by-hand"].why
    (stranger,) = {"one", "two"} - {checks["tcp"].checked_by}
    for check_id, by in (("tcp", stranger), ("tcp", ""), ("by-hand", "one"), ("by-hand", ""), (SERF_HEALTH, "one")):
        with pytest.raises(Refused, match="is not assigned to"):
            await server.external.record_result(ReportResult("db", check_id, PASSING, by=by))
        with pytest.raises(Refused, match="is not assigned to"):
            await server.external.remove(RemoveInstance("db", check_id, by=by))


async def test_loopback_is_checked_only_if_the_agent_allows_it(server: Server) -> None:
    await server.join("one", "checks", "on")
    async with app() as port:
        await server.register("db", tcp(port))
        await eventually(lambda: server.beat() and server.check("db", "tcp").output)
        said = server.check("db", "tcp").output
        assert 'a loopback address: agents only check such addresses with external_checks = "local"' in said
        await server.join("two")  # which does
        await server.until("db", "tcp", PASSING)
        assert (await server.checks())["tcp"].checked_by == "two"


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["local", "on"])
async def test_a_dead_instance_is_deregistered_if_its_check_requests_it_and_could_run(
    server: Server, monkeypatch: pytest.MonkeyPatch, settings: str
) -> None:
    monkeypatch.setattr(external, "REAP_AFTER_MIN_S", 0.5)
    await server.join("one", "checks", settings)
    instance = ServiceInstance("db", "db-1", "db", port=1)
    check = msgspec.structs.replace(tcp(1, DeregisterCriticalServiceAfter="100ms"), service_id="db-1", status=PASSING)
    await server.register("db", check, service=instance)
    services = server.machine.store.services
    if settings == "local":
        await eventually(lambda: server.beat() and ("db", "db-1") not in services.rows)
        return
    await server.until("db", "tcp", CRITICAL)
    running = server.agents["one"]._running["db", "tcp"]
    for _ in range(3):
        running.result = None
        await eventually(lambda: server.beat() and running.result is not None)
    assert ("db", "db-1") in services.rows, "nobody asked whether it is well"


async def test_agents_run_no_checks_while_consul_esm_is_healthy(server: Server) -> None:
    await server.join("one")
    monitor = ServiceInstance("one", "esm:1", "monitor", meta={"external-source": "consul-esm"})
    alive = Check("one", "esm:1:agent-ttl", status=PASSING, service_id="esm:1")
    await server.register("one", alive, meta={CAPABILITIES_META: "checks"}, service=monitor)
    await server.register("db", tcp(1))
    assert server.external.version("one") == ""
    assert (await server.checks())["tcp"].why == "the service monitor runs it"
    (await server.apply(RegisterCheck(msgspec.structs.replace(alive, status=CRITICAL)))).unwrap()
    assert server.external.version("one")


@pytest.mark.root
@pytest.mark.skipif(not may_ping(), reason="this process may not send ICMP: net.ipv4.ping_group_range")
async def test_nodes_marked_for_probing_are_pinged(server: Server) -> None:
    await server.join("one")
    await server.register("db", meta=OUTSIDE | {"external-probe": "true"})
    await eventually(lambda: server.beat() and ("db", NODE_HEALTH) in server.machine.store.checks.rows)
    assert server.check("db", NODE_HEALTH).output == "Node alive or reachable"
    assert server.check("db", NODE_HEALTH).status == PASSING


@pytest.mark.root
@pytest.mark.skipif(not may_ping(), reason="this process may not send ICMP: net.ipv4.ping_group_range")
async def test_a_host_that_has_never_answered_a_ping_is_not_marked_dead(server: Server) -> None:
    """Here its address is one that the agent may not ask."""
    await server.join("one", "checks,ping", "on")
    await server.register("db", meta=OUTSIDE | {"external-probe": "true"})
    agent = server.agents["one"]
    await eventually(lambda: server.beat() and ("db", NODE_HEALTH) in agent._running)
    await eventually(lambda: agent._running["db", NODE_HEALTH].result is not None)
    assert not agent._running["db", NODE_HEALTH].writing
    assert ("db", NODE_HEALTH) not in server.machine.store.checks.rows
    assert (await server.checks())[NODE_HEALTH].status == ""


async def test_the_reason_that_no_agent_runs_a_check_is_reported(server: Server) -> None:
    await server.register("db", tcp(1), meta={"external-node": "True", "external-probe": "true"})
    assert "external_checks off" in (await server.checks())["tcp"].why
    await server.join("one", "checks", "on")
    checks = await server.checks()
    assert (checks["tcp"].checked_by, checks[NODE_HEALTH].checked_by) == ("one", "")
    assert "ping_group_range" in checks[NODE_HEALTH].why
