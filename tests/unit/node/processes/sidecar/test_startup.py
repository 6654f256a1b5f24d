"""Before a sidecar serves: waiting for the agent, choosing ports, keeping a registration, and taking over."""

import asyncio
import dataclasses
import os
import socket
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.connect import envoy
from cli.errors import Rejected, UserFacingError
from cli.main import main
from node.processes.sidecar import envoy_run, process, run
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.ports import PUBLIC, UPSTREAM, AutoPortSockets, PortChoice
from node.processes.sidecar.startup import RetryingApi, Startup, fetch_startup
from node.processes.sidecar.successor import Predecessor
from raftstate.model.proxy.sidecar import (
    GatewayListener,
    ListenerCertificate,
    ListenerTls,
    SidecarUpdate,
    SidecarUpstream,
)
from tests.support.api import fake_agent
from tests.support.api.http_api import Node, serving
from tests.support.ports import free_ports
from tests.support.sidecars.scripted_agent import UNVERIFIED, scripted

DECLARED = {
    "Name": "web", "Port": 8080,
    "Connect": {"SidecarService": {
        "Port": 20100, "Tags": ["blue"],
        "Proxy": {"Upstreams": [{"DestinationName": "api", "LocalBindPort": 21960}], "Config": {"protocol": "http"}},
    }},
}  # fmt: skip


@pytest.mark.parametrize("reply", UNVERIFIED, ids=["code", "older agent"])
def test_a_token_that_cannot_be_verified_yet_is_waited_for(reply: fake_agent.Reply) -> None:
    with fake_agent.agent(lambda count, _: reply if count < 3 else (200, b"{}")) as agent:
        assert RetryingApi(agent.address).get("/v1/agent/services").json() == {}
    with fake_agent.agent(lambda *_: reply) as agent, pytest.raises(Rejected):
        RetryingApi(agent.address, retry_for_s=0.2).get("/v1/agent/services")


def test_an_invalid_token_is_not_waited_for() -> None:
    with fake_agent.agent(lambda *_: (403, b"ACL not found")) as agent, pytest.raises(Rejected):
        RetryingApi(agent.address).get("/v1/agent/services")


@pytest.mark.parametrize("command", ["proxy -sidecar-for web", "envoy -bootstrap -sidecar-for web"])
def test_the_error_for_an_unknown_token_names_its_source(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (file := tmp_path / "token").write_text("the-secret")
    with fake_agent.agent(lambda *_: (403, b"ACL not found")) as agent:
        assert main(["connect", *command.split(), "-http-addr", agent.address, "-token-file", str(file)]) == 1
    error = capsys.readouterr().err
    assert f"ACL not found: the token from the file {file} does not exist" in error
    assert "the-secret" not in error


def test_an_agent_without_the_route_has_nothing_to_add() -> None:
    with fake_agent.agent(lambda *_: (404, b"Invalid URL path")) as agent:
        assert fetch_startup(Api(agent.address), "web", "web") == Startup()


def test_automatic_ports_avoid_other_sidecars_and_are_reused(capfd: pytest.CaptureFixture[str]) -> None:
    first, own = free_ports(2)

    def port(choice: PortChoice, kind: str = UPSTREAM) -> int:
        with AutoPortSockets({}, choice).bind(kind, "db", "127.0.0.1", 0, first) as sock:
            return int(sock.getsockname()[1])

    assert port(PortChoice()) == first
    assert port(PortChoice(reserved=frozenset({first}))) > first
    assert port(PortChoice(previous={(UPSTREAM, "db"): own})) == own
    assert port(PortChoice(previous={(UPSTREAM, "cache"): first})) > first
    assert not first <= port(PortChoice(ephemeral_public=True), PUBLIC) < first + 1000
    with socket.create_server(("127.0.0.1", own)):
        assert port(PortChoice(previous={(UPSTREAM, "db"): own})) == first
    assert capfd.readouterr().err.count(f"Upstream db moved to port {first}") == 1


async def plan_of(node: Node, monkeypatch: pytest.MonkeyPatch, *words: str) -> SidecarPlan:
    """Return what a command would run."""
    plans: list[SidecarPlan] = []

    def note(plan: SidecarPlan, *_: Any, **__: Any) -> int:
        plans.append(plan)
        return 0

    monkeypatch.setattr("cli.commands.connect.command.run_sidecar", note)
    monkeypatch.setattr("cli.commands.connect.gateway.run_sidecar", note)
    assert await asyncio.to_thread(main, [*words, "-http-addr", node.url]) == 0
    return plans[0]


@pytest.mark.parametrize("has_run", [False, True])
async def test_a_registration_by_somebody_else_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], has_run: bool
) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", DECLARED)
        if has_run:
            row = await node.get("/v1/agent/service/web-sidecar-proxy")
            body = {"Name": row["Service"], **{key: row[key] for key in ("Kind", "Port", "Tags", "Proxy")}}
            (await node.stream("/v1/agent/connect/proxy/web-sidecar-proxy/stream", body)).close()
        plan = await plan_of(node, monkeypatch, "connect", "-register", "-name", "web", "-service-id", "web")
        assert [(one.name, one.bind_port) for one in plan.upstreams] == [("api", 21960)]
        assert (plan.public.port, plan.protocol) == (20100, "http")
        assert plan.preserved_fields is not None
        assert plan.preserved_fields["Tags"] == ["blue"]
        plan = await plan_of(node, monkeypatch, "connect", "-service-id", "web", "-upstreams", "db")
        assert [one.name for one in plan.upstreams] == ["db"]
        assert "removed from the sidecar's registration: api" in capfd.readouterr().err


async def test_upstreams_keep_their_ports_after_a_clean_stop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A sidecar deregisters when it stops, but its app keeps running and still uses the old ports."""
    ports = dict(zip(("api", "db"), free_ports(2), strict=True))
    upstreams = [{"DestinationName": name, "LocalBindPort": port} for name, port in ports.items()]
    proxy = {"DestinationServiceName": "web", "DestinationServiceID": "web", "Upstreams": upstreams}
    app = {"Name": "web", "Port": 8080}
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", app)
        body = {"Name": "web-sidecar-proxy", "Kind": "connect-proxy", "Port": 20100, "Proxy": proxy}
        (await node.stream("/v1/agent/connect/proxy/web-sidecar-proxy/stream", body)).close()
        await node.agent.registrations.deregister_service("web-sidecar-proxy")
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", app)
        plan = await plan_of(node, monkeypatch, "connect", "-service-id", "web", "-upstreams", "db,api")
        assert plan.ports.previous == {(UPSTREAM, name): port for name, port in ports.items()}

        plans: list[envoy_run.EnvoyPlan] = []
        monkeypatch.setattr(envoy, "run_envoy", lambda plan, _: plans.append(plan) or 0)
        monkeypatch.setattr(envoy, "_port_reservations", reservations := list[socket.socket]())
        words = "connect envoy -sidecar-for web -upstreams db,api -grpc-addr 127.0.0.1:1 -envoy-binary true"
        assert await asyncio.to_thread(main, [*words.split(), "-http-addr", node.url]) == 0
        for reservation in reservations:
            reservation.close()
        rows = plans[0].registration["Proxy"]["Upstreams"]
        assert {row["UpstreamName"]: row["LocalBindPort"] for row in rows} == ports

        await node.agent.registrations.deregister_service("web")
        await node.put("/v1/agent/service/register", app)
        plan = await plan_of(node, monkeypatch, "connect", "-service-id", "web", "-upstreams", "db,api")
        assert not plan.ports.previous


async def test_a_gateway_keeps_its_address_and_avoids_registered_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", DECLARED)
        gateway = {"Name": "out", "Kind": "terminating-gateway", "Address": "127.0.0.2", "Port": 8443}
        await node.put("/v1/agent/service/register", gateway)
        plan = await plan_of(node, monkeypatch, "gateway", "out", "-kind", "terminating")
        assert (plan.public.host, plan.public.port) == ("127.0.0.2", 8443)
        assert plan.ports.reserved == {20100, 21960}


@pytest.mark.parametrize("lacks", ["file", "configuration"])
async def test_a_process_that_cannot_serve_does_not_take_over(lacks: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor does it deregister the gateway that keeps running."""
    old, new = socket.socketpair()
    old.sendall(b"\n")
    missing = ListenerTls((ListenerCertificate("/nowhere/site.pem", "/nowhere/site.key", from_files=True),))
    listener = SidecarUpstream("web", "/edge/web", "127.0.0.1", free_ports(1)[0], listener=GatewayListener(missing))
    plan = dataclasses.replace(SidecarPlan("edge", "edge", 0), gateway="api-gateway", deregister_app=True)
    with old, new:
        async with scripted() as agent:
            agent.listeners = (listener,)
            if lacks == "configuration":
                monkeypatch.setattr(run, "CONFIGURATION_TIMEOUT_S", 0.1)
                monkeypatch.setattr(agent, "update", lambda: SidecarUpdate(version=1))
            sidecar = process.SidecarProcess(plan, Api(agent.address), predecessor=Predecessor(str(os.getpid()), new))
            with pytest.raises(
                UserFacingError, match=r"site\.pem" if lacks == "file" else "no complete configuration"
            ):
                await sidecar.run()
            assert not agent.deregistered
        assert b"ready" not in old.recv(100)
