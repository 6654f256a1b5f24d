"""``redirect-traffic -proxy-id`` finds the same ports at boot, when the agent or the servers are not up."""

import asyncio
import json
from pathlib import Path

import pytest

from cli.commands.connect import redirect_ports
from cli.commands.connect.redirect_ports import RegisteredPorts
from cli.errors import AgentDown, Rejected
from cli.main import run
from node.api.client.client import ApiClient
from node.processes.sidecar.startup import RetryingApi
from proxy.redirect import installed
from proxy.redirect.registration import SidecarPorts
from proxy.redirect.rules import Redirection
from tests.support.api import fake_agent
from tests.support.api.sidecar_cache import STARTING, Servers, agent, opened, section, sections
from tests.support.promises import eventually
from tests.support.sidecars.scripted_agent import UNVERIFIED

SERVICES = json.dumps({"web-sidecar-proxy": {"Port": 20000, "Proxy": {"DestinationServiceName": "web"}}}).encode()


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(redirect_ports, "STATE_DIRECTORY", tmp_path / "state")
    monkeypatch.setattr(redirect_ports, "SERVERS_TIMEOUT_S", 0.1)
    return tmp_path / "state"


def healthy(_: int, path: str) -> fake_agent.Reply:
    return (200, SERVICES) if path.startswith("/v1/agent/services") else (404, b"")


async def test_without_servers_the_entries_come_from_the_agents_cache(tmp_path: Path) -> None:
    servers = Servers()
    await servers.use_root()
    async with agent(tmp_path, servers) as node:
        own = {"Kind": "service-defaults", "Name": "edge", "TransparentProxy": {"OutboundListenerPort": 15002}}
        shared = {"Kind": "proxy-defaults", "Name": "global", "TransparentProxy": {"OutboundListenerPort": 15003}}
        for entry in (own, shared | {"Mode": "transparent", "Config": {"transparent_dns_port": 5353}}):
            await node.put("/v1/config", entry)
        await node.put("/v1/agent/service/register", {"Name": "edge"})
        stream = await opened(node, **STARTING)
        await section(stream, "Intentions")
        await eventually(lambda: node.agent.leaves.cached("edge", "edge"))
        await sections(stream, 2)
    servers.stop()
    async with agent(tmp_path, servers) as node:
        ports = await asyncio.to_thread(RegisteredPorts(RetryingApi(node.url, retry_for_s=0), "edge").fetch)
    await servers.close()
    assert ports == SidecarPorts(20000, 15002, 5353)


def test_a_token_that_cannot_be_verified_gets_the_ports_of_the_last_run(monkeypatch: pytest.MonkeyPatch) -> None:
    loaded: list[Redirection] = []
    monkeypatch.setattr(installed, "install", lambda rules, netns: loaded.append(rules) or [])
    with fake_agent.agent(healthy) as fake:
        command = f"connect redirect-traffic -app-uid 7 -wait 0s -http-addr {fake.address} -proxy-id".split()
        run([*command, "web"])
        fake.script = lambda *_: UNVERIFIED[0]
        run([*command, "web"])
        with pytest.raises(Rejected):
            run([*command, "another"])
        fake.script = lambda *_: (403, b"ACL not found")
        with pytest.raises(Rejected):
            run([*command, "web"])
    assert loaded == [loaded[0]] * 2


def test_a_starting_agent_is_waited_for(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = ApiClient._exchange

    def down_once(*args: object, **options: object) -> None:
        monkeypatch.setattr(ApiClient, "_exchange", exchange)
        raise AgentDown("connection refused")

    monkeypatch.setattr(ApiClient, "_exchange", down_once)
    with fake_agent.agent(healthy) as fake:
        run(f"connect redirect-traffic -app-uid 7 -dry-run -http-addr {fake.address} -proxy-id web".split())
    output = capsys.readouterr()
    assert output.out.startswith("table inet lictor_web")
    assert "Waiting" in output.err


def test_the_saved_ports_level_off(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redirect_ports, "SAVED_SIDECARS_MAX", 2)
    for name in "abc":
        RegisteredPorts(RetryingApi(), name).save(SidecarPorts(20000))
    assert len(list(state.iterdir())) == 2
