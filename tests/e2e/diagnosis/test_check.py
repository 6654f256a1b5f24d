"""``lictor check`` before an installation, and on a cluster with two agents."""

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.main import main
from node.processes.sidecar.run import Runner, SidecarPlan
from tests.support.api.fake_agent import agent
from tests.support.api.http_api import serving
from tests.support.nodes.cluster import cluster
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow

PATIENT = '[liveness]\nnode_ttl = "60s"\n'
"""All nodes share one loop here, which a busy machine may stop for seconds."""


def _lines(text: str) -> dict[str, str]:
    """Return status and text of each finding of a printed check, by name."""
    rows = [line for line in text.splitlines() if line[:8].strip() in ("ok", "warning", "failed", "skipped")]
    return {line[9:22].strip(): line[:8].strip() + ": " + line[23:] for line in rows}


def test_check_on_a_host_before_installation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("LICTOR_HTTP_ADDR", raising=False)
    monkeypatch.delenv("CONSUL_HTTP_ADDR", raising=False)
    ports = free_ports(9)
    path = tmp_path / "cluster.toml"
    path.write_text(
        "".join(
            f'[nodes.server-{number}]\nrole = "server"\nrpc_port = {rpc}\nhttp_port = {http}\ndns_port = {dns}\n'
            for number, (rpc, http, dns) in enumerate(zip(ports[::3], ports[1::3], ports[2::3], strict=True), 1)
        )
    )
    typed = ["check", "-config", str(path), "-node", "server-1"]
    assert main(typed) == 3
    found = _lines(capsys.readouterr().out)
    assert found["configuration"] == "ok: cluster.toml is valid: 3 servers, 0 other nodes"
    assert found["no agent"].startswith(f"skipped: cannot reach an agent at 127.0.0.1:{ports[1]}")
    assert found["servers"].startswith("ok: this host can reach server-2")
    assert found["ports"].startswith("ok: the ports of server-1 are free")
    assert found["certificate"].startswith("warning: server-1 has no certificate yet")
    assert main(["check", "-config", str(path), "-node", "server-9"]) == 1
    assert "server-9" in capsys.readouterr().err


@pytest.mark.parametrize("status", [403, 404])
def test_an_agent_that_requires_a_token_is_recognized_as_running(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    """With 404, the process on the HTTP port is not an agent."""
    monkeypatch.delenv("LICTOR_HTTP_ADDR", raising=False)
    monkeypatch.delenv("CONSUL_HTTP_ADDR", raising=False)

    def respond(number: int, path: str) -> tuple[int, bytes]:
        return status, b"Permission denied" if status == 403 else b"Not found"

    path, (rpc, dns) = tmp_path / "cluster.toml", free_ports(2)
    with agent(respond) as fake:
        http = fake.address.partition(":")[2]
        path.write_text(f'[nodes.s]\nrole = "server"\nrpc_port = {rpc}\nhttp_port = {http}\ndns_port = {dns}\n')
        assert main(["check", "-config", str(path), "-node", "s"]) == 1
        out = capsys.readouterr().out
        assert ("is in use" in out) == ("stop that process" in out) == (status == 404)
        assert ("is running, but the remaining checks need a token" in out) == (status == 403)
        with agent(respond) as another:  # its response reveals nothing about the ports of s
            main(["check", "-config", str(path), "-node", "s", "-http-addr", another.address])
        assert "is in use" in capsys.readouterr().out


async def test_check_on_a_running_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async def check(url: str) -> tuple[int, dict[str, Any]]:
        code = await asyncio.to_thread(main, ["check", "-json", "-http-addr", url])
        text = capsys.readouterr().out
        answer = json.loads(text[text.index('{\n  "Status"') :])
        assert answer["Status"] == code
        return code, {one["Name"]: one for one in answer["Findings"]}

    async with cluster(tmp_path / "servers", servers=1, clients=2, extra=PATIENT) as made, AsyncExitStack() as stack:
        await made.leader()
        first, second = [
            await stack.enter_async_context(
                # No DNS runs here: without this, the command would ask whoever has the standard port.
                serving(tmp_path / name, backend=client.backend, node=name, dns_port=0)  # type: ignore[arg-type]  # it answers, and no more
            )
            for name, client in made.clients.items()
        ]
        await first.put("/v1/agent/service/register", {"Name": "web", "ID": "web-1"})
        runner = Runner(SidecarPlan("web", "web-1", 0, drain_s=0), Api(first.url))
        running = asyncio.ensure_future(runner.run())
        async with asyncio.timeout(PATIENCE_S):
            await runner.ready.wait()
            while True:
                code, found = await check(first.url)
                if found["sidecars"]["Text"] == "1 sidecar, all ready" and "sidecar ports" in found:
                    break
                await asyncio.sleep(0.1)  # the agents report every few seconds
        assert found["sidecar ports"]["Text"] == "client-2 can reach the sidecars of this host"
        assert found["raft"]["Text"] == "server-1 leads 1 server; failure tolerance 0"
        assert "dns" not in found
        assert (code, [one for one in found.values() if one["Status"] == "failed"]) == (0, [])

        runner.stopping.set()
        await running
        await second.put("/v1/agent/service/register", {"Name": "api", "ID": "api-1"})
        proxy = {"DestinationServiceName": "api", "DestinationServiceID": "api-1"}
        row = {"Name": "api-p", "ID": "api-p", "Kind": "connect-proxy", "Port": free_ports(1)[0], "Proxy": proxy}
        await second.put("/v1/agent/service/register", row)
        code, found = await check(second.url)
        assert (code, found["sidecar ports"]["Status"]) == (1, "failed")
        assert f"client-1 cannot reach 127.0.0.1:{row['Port']}: Connection refused" in found["sidecar ports"]["Text"]

        await second.put("/v1/agent/service/register", {"Name": "api", "ID": "api-1", "Kind": "api-gateway"})
        assert "api-p" in await second.get("/v1/agent/services")
        assert await second.get("/v1/mesh/ports") == [], "no other host calls an ingress gateway's proxy"
