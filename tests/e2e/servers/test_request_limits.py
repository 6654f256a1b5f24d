"""Configured rate limits, and what operators see of an overload."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cli.main import main
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.promises import eventually

pytestmark = pytest.mark.slow
ENFORCING = 'mode = "enforcing"\n'


@pytest.fixture
async def fed(tmp_path: Path) -> AsyncIterator[Federation]:
    async with federation(tmp_path, datacenters=0) as made:
        yield made


async def limit(dc: Datacenter, node: str, settings: str) -> None:
    original = dc.config.path.read_text().partition("\n[request_limits]")[0]
    dc.config.path.write_text(f"{original}\n[request_limits]\n{settings}")
    await dc.nodes[node].reload()
    await eventually(lambda: dc.nodes[node].member.limits.is_limiting)


@pytest.mark.parametrize(
    ("limited", "settings", "method", "node"),
    [
        ("server-1", ENFORCING + "read_rate = 0", "GET", "client-1"),
        ("server-1", ENFORCING + "write_rate = 0", "PUT", "client-1"),
        ("server-1", ENFORCING + "write_rate = 0", "PUT", "server-1"),
        ("client-1", "rpc_rate = 0\nrpc_max_burst = 1", "GET", "client-1"),
    ],
)
async def test_the_excess_is_rejected_and_its_caller_is_named(
    fed: Federation, capsys: pytest.CaptureFixture[str], limited: str, settings: str, method: str, node: str
) -> None:
    dc = fed.add("dc1", clients=1, acl=True)
    await dc.start()
    token = await dc.put("/v1/acl/token", {"Policies": [{"Name": "global-management"}]})
    accessor = token["AccessorID"]
    await dc.put("/v1/catalog/register", {"Node": "holder", "Address": "127.0.0.1"})
    session = (await dc.put("/v1/session/create", {"Node": "holder", "Checks": [], "TTL": "1h"}))["ID"]
    await limit(dc, limited, settings)
    for _ in range(2):
        response = await dc.request(method, "/v1/kv/a", node=node, token=token["SecretID"])
    assert (response.status, response.headers["Retry-After"]) == (429, "1")
    assert f"_rate on {limited} is 0 per second" in response.text
    await dc.put(f"/v1/session/renew/{session}", node=node)
    flags = ["-http-addr", dc.config.nodes["client-1"].http_endpoint, "-token", dc.token]
    assert await asyncio.to_thread(main, ["operator", "callers", *flags]) == 0
    table = capsys.readouterr().out
    assert [line for line in table.splitlines() if accessor in line and not line.endswith(" 0")], table
    await asyncio.to_thread(main, ["status", *flags])
    assert f"from {node} with token {accessor}" in " ".join(capsys.readouterr().out.split())


async def test_nothing_is_rejected_in_permissive_mode(fed: Federation, caplog: pytest.LogCaptureFixture) -> None:
    dc = fed.add("dc1")
    await dc.start()
    await limit(dc, "server-1", 'mode = "permissive"\nwrite_rate = 0')
    assert [await dc.put("/v1/kv/a") for _ in range(3)] == [True] * 3
    assert "write_rate on server-1 is 0 per second (permissive)" in caplog.text


async def test_status_reports_repeated_elections(fed: Federation) -> None:
    dc = fed.add("dc1", servers=3)
    await dc.start()
    while max(server["LeaderChanges"] for server in (await dc.get("/v1/operator/callers"))["Servers"]) < 4:
        await dc.request("POST", "/v1/operator/raft/transfer-leader")
    await dc.put("/v1/kv/a")
    assert "frequent-elections" in [finding["Code"] for finding in (await dc.get("/v1/mesh/status"))["Troubles"]]


async def test_a_server_records_its_stalls(fed: Federation) -> None:
    dc = fed.add("dc1")
    await dc.start()
    time.sleep(1)  # noqa: ASYNC251 - this is the stall
    (server,) = (await dc.get("/v1/operator/callers"))["Servers"]
    assert server["StalledSeconds"] - server["StalledCPUSeconds"] > 0.4
