"""``lictor connect`` against a scripted agent: ports, registration, child process, signals and shutdown."""

import asyncio
import dataclasses
import os
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.errors import Rejected, UserFacingError
from cli.local.cluster.ports import free_ports
from node.processes.sidecar import run
from node.processes.sidecar.plan import FIRST_SELF_UPSTREAM_PORT, SidecarPlan
from node.processes.sidecar.process import SidecarProcess
from node.processes.sidecar.public_address import PublicAddress, public_address
from node.processes.sidecar.upstreams import UpstreamSpec, environment, parse_upstreams
from proxy.roles.options import BoundPorts
from proxy.roles.report import ProxyReport
from proxy.runtime.proxy import Proxy
from proxy.workers.supervisor import WorkerGroup
from raftstate.model.proxy.sidecar import (
    Endpoint,
    GatewayListener,
    SidecarUpstream,
)
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import Mesh
from tests.support.sidecars.scripted_agent import scripted
from tests.support.trust.certs import TRUST_DOMAIN


def _plan(*command: str, upstreams: str = "", port: int = 0) -> SidecarPlan:
    return SidecarPlan("web", "web-1", port, upstreams=parse_upstreams(upstreams), drain_s=0.2, command=command)


async def test_the_child_gets_the_variables_after_the_sidecar_is_ready(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    async with scripted() as agent:
        process = SidecarProcess(
            _plan("sh", "-c", "echo CHILD $USER_DB_ADDR $USER_DB_PORT; exit 7", upstreams="user-db=postgres:5432"),
            Api(agent.address),
        )
        async with asyncio.timeout(20):
            assert await process.run() == 7
        port = agent.definition["Proxy"]["Upstreams"][0]["LocalBindPort"]
    printed = capfd.readouterr().out
    assert f"CHILD 127.0.0.1:{port} {port}" in printed
    assert printed.index("is ready") < printed.index("CHILD")
    assert f"spiffe://{TRUST_DOMAIN}/ns/default/dc/dc1/svc/web" in printed
    assert "upstream user-db: nothing is called so" in printed
    assert agent.deregistered == ["web-1-sidecar-proxy"]


async def test_a_gateway_prints_its_listening_ports(capfd: pytest.CaptureFixture[str]) -> None:
    plan = dataclasses.replace(_plan("true"), gateway="api-gateway")
    async with scripted() as agent:
        await SidecarProcess(plan, Api(agent.address)).run()
        assert "write an api-gateway entry named web" in capfd.readouterr().out
        (port,) = free_ports(8080, 1)
        agent.listeners = (
            SidecarUpstream("plain", "/web/plain", "127.0.0.1", port, "http", listener=GatewayListener()),
        )
        await SidecarProcess(plan, Api(agent.address)).run()
    printed = capfd.readouterr().out
    assert "Gateway web (web-1) is ready" in printed
    assert f"listener plain: http on port {port}, 0 instances behind it" in printed


def test_an_unspecified_protocol_is_left_to_service_defaults() -> None:
    ports = BoundPorts(20000)
    assert SidecarPlan("web", "web-1", 80).definition(ports)["Proxy"]["Config"] == {}
    assert SidecarPlan("web", "web-1", 80, protocol="http").definition(ports)["Proxy"]["Config"] == {
        "protocol": "http"
    }


async def test_signals_go_to_the_child(tmp_path: Path) -> None:
    started = tmp_path / "started"
    program = f"import time, pathlib; pathlib.Path({str(started)!r}).touch(); time.sleep(60)"
    async with scripted() as agent:
        running = asyncio.ensure_future(
            SidecarProcess(_plan(sys.executable, "-c", program), Api(agent.address)).run()
        )
        async with asyncio.timeout(20):
            while not started.exists():  # noqa: ASYNC110 - another process makes it
                await asyncio.sleep(0.01)
            os.kill(os.getpid(), signal.SIGTERM)
            assert await running == 128 + signal.SIGTERM
    assert agent.deregistered == ["web-1-sidecar-proxy"]


async def test_traffic_moves_to_other_instances_before_the_app_is_signalled(tmp_path: Path) -> None:
    """Else requests that callers send at that moment meet an app that closes its connections."""
    started, signalled = tmp_path / "started", tmp_path / "signalled"
    program = f"trap 'touch {signalled}; exit 0' TERM; touch {started}; while :; do sleep 0.01; done"
    mesh = Mesh()
    async with scripted() as agent, mesh:
        mesh.ca = agent.ca
        agent.on_drain = signalled.exists
        process = SidecarProcess(_plan("sh", "-c", program, port=9), Api(agent.address))
        running = asyncio.ensure_future(process.run())
        async with asyncio.timeout(PATIENCE_S):
            while not started.exists():  # noqa: ASYNC110 - another process makes it
                await asyncio.sleep(0.01)
            caller = await mesh.member("caller", "caller-1", upstreams=("web",))
            await caller.route("web", Endpoint("n", "127.0.0.1", agent.definition["Port"], "web", "web-1"))
            assert await caller.ask(name="web") == b"", "no intention allows it, but the two have a session"
            os.kill(os.getpid(), signal.SIGTERM)
            assert await running == 0
    assert agent.drained == [False]


async def test_a_second_signal_reaches_the_app_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Proxy, "report", lambda self: ProxyReport(mesh_connections=1))
    monkeypatch.setattr(run, "DRAIN_ANNOUNCE_S", 2 * PATIENCE_S)
    started = tmp_path / "started"
    async with scripted() as agent:
        running = asyncio.ensure_future(
            SidecarProcess(_plan("sh", "-c", f"touch {started}; exec sleep 300"), Api(agent.address)).run()
        )
        async with asyncio.timeout(PATIENCE_S):
            while not started.exists():  # noqa: ASYNC110 - another process makes it
                await asyncio.sleep(0.01)
            for _ in range(2):
                os.kill(os.getpid(), signal.SIGTERM)
                await asyncio.sleep(0.01)  # signals of one kind that come together are one
            assert await running == 128 + signal.SIGTERM


async def test_a_signal_during_child_startup_reaches_the_child(monkeypatch: pytest.MonkeyPatch) -> None:
    create = asyncio.create_subprocess_exec

    async def slow(*command: str, **more: Any) -> asyncio.subprocess.Process:
        child = await create(*command, **more)
        os.kill(os.getpid(), signal.SIGHUP)
        await asyncio.sleep(0.05)
        return child

    monkeypatch.setattr(asyncio, "create_subprocess_exec", slow)
    async with scripted() as agent:
        async with asyncio.timeout(20):
            assert await SidecarProcess(_plan("sleep", "60"), Api(agent.address)).run() == 128 + signal.SIGHUP


async def test_a_signal_ends_a_sidecar_without_a_child() -> None:
    async with scripted() as agent:
        process = SidecarProcess(_plan(port=9), Api(agent.address))
        running = asyncio.ensure_future(process.run())
        async with asyncio.timeout(20):
            await process.runner.ready.wait()
            os.kill(os.getpid(), signal.SIGTERM)
            assert await running == 0
    assert agent.deregistered == ["web-1-sidecar-proxy"]


@pytest.mark.slow
async def test_a_multi_worker_sidecar_waits_for_all_workers_and_leaves_none_behind(
    capfd: pytest.CaptureFixture[str],
) -> None:
    async with scripted() as agent:
        process = SidecarProcess(SidecarPlan("web", "web-1", 9, workers=2), Api(agent.address))
        running = asyncio.ensure_future(process.run())
        async with asyncio.timeout(60):
            await process.runner.ready.wait()
            assert isinstance(process.runner.sidecar, WorkerGroup)
            pids = process.runner.sidecar.pool.pids
            os.kill(os.getpid(), signal.SIGTERM)
            assert await running == 0
    assert len(pids) == 2
    assert [pid for pid in pids if os.path.exists(f"/proc/{pid}")] == []  # noqa: ASYNC240
    assert "2 workers" in capfd.readouterr().out
    assert agent.deregistered == ["web-1-sidecar-proxy"]


async def test_an_instance_registered_for_an_app_is_deregistered_when_it_exits() -> None:
    async with scripted() as agent:
        plan = dataclasses.replace(_plan("true"), deregister_app=True)
        async with asyncio.timeout(PATIENCE_S):
            assert await SidecarProcess(plan, Api(agent.address)).run() == 0
    assert agent.deregistered == ["web-1"]


async def test_a_second_sidecar_leaves_the_first_ones_registration_alone() -> None:
    async with scripted() as agent:
        agent.refuse = "web-1 has a sidecar: pid 42"
        with pytest.raises(Rejected, match="pid 42"):
            await SidecarProcess(_plan(), Api(agent.address)).run()
    assert agent.deregistered == []


async def test_a_missing_program_is_one_error_and_the_sidecar_exits() -> None:
    async with scripted() as agent:
        with pytest.raises(UserFacingError, match="cannot run /nowhere/app"):
            await SidecarProcess(_plan("/nowhere/app"), Api(agent.address)).run()
    assert agent.deregistered == ["web-1-sidecar-proxy"]


async def test_a_port_in_use_is_one_error_before_anything_is_registered() -> None:
    async with scripted() as agent:
        taken = int(agent.address.rpartition(":")[2])
        plan = SidecarPlan("web", "web-1", 0, public=PublicAddress(port=taken))
        with pytest.raises(UserFacingError, match=f"127.0.0.1:{taken}"):
            await SidecarProcess(plan, Api(agent.address)).run()
    assert agent.definition == {}


def test_the_registration_has_the_actual_listen_addresses() -> None:
    public = public_address({}, "10.0.0.5", 0, "10.0.0.1")
    upstreams = parse_upstreams("backend:8080,db=postgres,cache")
    plan = SidecarPlan("web", "web-1", 80, "http", public, upstreams=upstreams)
    definition = plan.definition(BoundPorts(20003, {"backend": 21000, "db": 21001, "cache": 21002}))
    assert (definition["ID"], definition["Port"], definition["Address"]) == ("web-1-sidecar-proxy", 20003, "10.0.0.5")
    assert definition["Kind"] == "connect-proxy"
    assert definition["Proxy"]["Config"] == {"protocol": "http"}
    found = [
        (one["UpstreamName"], one["DestinationName"], one["DestinationPort"], one["LocalBindPort"])
        for one in definition["Proxy"]["Upstreams"]
    ]
    assert found == [("backend", "", 8080, 21000), ("db", "postgres", 0, 21001), ("cache", "cache", 0, 21002)]


def test_an_upstream_on_the_apps_own_port_does_not_conflict_with_clients() -> None:
    plan = SidecarPlan("web", "web-1", 8080, upstreams=parse_upstreams("backend:8080,api=api:8080,other:9090"))
    ports = {name: port for name, _, port in plan.options().upstreams}
    assert ports["backend"] >= FIRST_SELF_UPSTREAM_PORT
    assert (ports["api"], ports["other"]) == (0, 0)
    fixed = SidecarPlan("web", "web-1", 8080, upstreams=(UpstreamSpec("backend", port=8080, bind_port=23456),))
    assert fixed.options().upstreams == (("backend", "127.0.0.1", 23456),)


def test_environment() -> None:
    assert environment({"user-db": "127.0.0.1:21000"}) == {"USER_DB_ADDR": "127.0.0.1:21000", "USER_DB_PORT": "21000"}
