"""A link fails while a watch or a server has not heard of a token's creation or deletion yet."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from node.multicluster.federation import serving
from node.server.node import ServerNode
from tests.support.consul.discovery_across_datacenters import Agent
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow
KEY = "/v1/kv/k?dc=dc2&stale"
RULES = 'key "k" { policy = "read" } service "web" { policy = "read" } node_prefix "" { policy = "read" }'
PRIMARY = 'primary_datacenter = "dc1"'
CALM = '\n[raft]\nelection_timeout_min = "3s"\nelection_timeout_max = "4s"\n'


@pytest.fixture
async def fed(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Federation]:
    servers = getattr(request, "param", 1)
    async with federation(tmp_path, datacenters=0) as made:
        made.add("dc1", servers=servers, clients=1, acl=True, settings=PRIMARY + CALM * (servers > 1))
        made.add("dc2", acl=True, settings=PRIMARY, join="dc1")
        await asyncio.gather(made["dc1"].start(), made["dc2"].start())
        await made.wait_for_mesh()
        await made["dc2"].put("/v1/kv/k", b"x")
        await made["dc2"].put(
            "/v1/catalog/register", {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "web"}}
        )
        await made["dc1"].put("/v1/acl/policy", {"Name": "reader", "Rules": RULES})
        await eventually(lambda: status_of(made["dc2"], "/v1/acl/policy/name/reader"), equals=200)
        yield made


async def status_of(datacenter: Datacenter, path: str, **options: Any) -> int:
    return (await datacenter.request("GET", path, **options)).status


async def read(fed: Federation, node: str, token: Any) -> int:
    return await status_of(fed["dc1"], KEY, node=node, token=token["SecretID"])


async def replicated_token(fed: Federation) -> Any:
    token = await fed["dc1"].put("/v1/acl/token", {"Policies": [{"Name": "reader"}]})
    await eventually(lambda: status_of(fed["dc2"], "/v1/kv/k", token=token["SecretID"]), equals=200)
    return token


async def connect_client(datacenter: Datacenter, server: ServerNode) -> None:
    link = datacenter.backend("client-1").link
    while (connection := await link.connection(PATIENCE_S)).peer.node != server.node.name:
        link.move(connection, "the test needs another server")


@contextmanager
def applying_nothing(server: ServerNode) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server.replica._core, "apply_committed", lambda: False)
        yield


@pytest.mark.parametrize("node", ["server-1", "client-1"])
async def test_a_refusal_that_is_older_than_the_token_does_not_count_in_an_outage(
    fed: Federation, node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serving, "next_change", lambda *_: asyncio.Event().wait())  # no watch gets a second result
    for_http, for_dns = ({"SecretID": str(uuid.uuid4())} for _ in range(2))
    assert [await read(fed, node, token) for token in (for_http, for_dns)] == [403, 403]
    for token in (for_http, for_dns):
        await fed["dc2"].put("/v1/acl/token", {**token, "Policies": [{"Name": "reader"}], "Local": True})
        assert await read(fed, node, token) == 200
    await fed["dc1"].put("/v1/agent/token/dns", {"Token": for_dns["SecretID"]}, node=node)
    agent = Agent(0, fed["dc1"].config.node(node).dns_port)
    assert [await agent.dig("web.service.dc2.consul") for _ in range(2)] == [["192.0.2.1"]] * 2

    await fed.partition("dc2")

    assert await agent.dig("web.service.dc2.consul") == ["192.0.2.1"]
    assert [await read(fed, node, token) for token in (for_http, for_dns)] == [200, 200]


@pytest.mark.parametrize("fed", [3], indirect=True)
async def test_a_lagging_server_does_not_give_a_client_the_results_of_a_deleted_token(fed: Federation) -> None:
    dc1 = fed["dc1"]
    leader = await dc1.leader()
    lagging = next(server for server in dc1.servers.values() if server is not leader)
    kept, deleted = await replicated_token(fed), await replicated_token(fed)
    await connect_client(dc1, leader)
    await eventually(lambda: lagging.backend.lag.may_serve)
    await lagging.backend.catch_up(leader.replica.applied_index)
    assert await read(fed, "client-1", deleted) == 200
    assert [await read(fed, lagging.node.name, token) for token in (kept, deleted)] == [200, 200]
    await fed.partition("dc2")

    with applying_nothing(lagging):
        await dc1.request("DELETE", f"/v1/acl/token/{deleted['AccessorID']}", node=leader.node.name)
        await eventually(lambda: read(fed, "client-1", deleted), equals=500)
        await connect_client(dc1, lagging)
        await eventually(lambda: read(fed, "client-1", deleted), equals=500)
        assert await read(fed, "client-1", kept) == 200  # only this server has its results

    await eventually(lambda: read(fed, lagging.node.name, deleted), equals=500)
    assert await read(fed, "client-1", deleted) == 500


@pytest.mark.parametrize("is_link_down", [True, False], ids=["outage", "link-up"])
async def test_a_client_that_hears_of_a_change_before_its_server_does_not_keep_the_old_result(
    fed: Federation, is_link_down: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    dc1, token = fed["dc1"], await replicated_token(fed)
    assert await read(fed, "client-1", token) == 200
    for _, task in dc1.backend().at("dc2").watches._token_changes._followed.values():
        task.cancel()  # the server's watches never hear of the change
    if is_link_down:
        await fed.partition("dc2")

    await dc1.put(f"/v1/acl/token/{token['AccessorID']}", {"Policies": []})

    await eventually(lambda: read(fed, "client-1", token), equals=500 if is_link_down else 403)
