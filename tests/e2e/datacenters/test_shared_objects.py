"""Previews, warnings and diagnoses cover every datacenter that shares the intentions and configuration entries."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.support.datacenters.status import DENY, PRIMARY_IS_DC1, lictor, problems, record_calls
from tests.support.nodes.federation import Federation, federation
from tests.support.promises import PATIENCE_S

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]
GATEWAY = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": 80, "Protocol": "http"}]}
ROUTE = {
    "Kind": "http-route",
    "Name": "r",
    "Parents": [{"Name": "edge"}],
    "Rules": [{"Services": [{"Name": "shop"}]}],
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    """dc2 replicates from dc1, where web calls shop. dc3 is independent."""
    async with federation(tmp_path_factory.mktemp("shared"), datacenters=3, settings={"dc2": PRIMARY_IS_DC1}) as made:
        await problems(made["dc2"])
        await made["dc2"].put("/v1/batch", [{"Intention": DENY["Intentions"][0] | {"Action": "allow"}}])
        await made["dc1"].put(
            "/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "shop"}}
        )
        await asyncio.gather(record_calls(made, "dc1"), record_calls(made, "dc3"))
        yield made


@pytest.mark.parametrize(("through", "query"), [("dc1", ""), ("dc2", ""), ("dc1", "?dc=dc2"), ("dc3", "?dc=dc2")])
async def test_the_preview_covers_the_sharing_datacenters(fed: Federation, through: str, query: str) -> None:
    effects = await fed[through].put(f"/v1/mesh/simulate{query}", DENY)
    assert [(row["Effect"], row.get("Datacenter")) for row in effects] == [("cut", "dc1")]


async def test_learn_keeps_an_intention_that_another_datacenter_uses(fed: Federation) -> None:
    await lictor(fed["dc2"], "intentions", "learn", "-apply", "-prune")
    assert len(await fed["dc2"].get("/v1/connect/intentions")) == 1


async def test_a_service_of_a_sharing_datacenter_is_not_a_dangling_reference(fed: Federation) -> None:
    batch = [{"ConfigEntry": GATEWAY}, {"ConfigEntry": ROUTE}]
    assert [text for text in await fed["dc2"].put("/v1/batch/warnings", batch) if "not registered" in text] == []
    assert "'shop' is not registered" in str(await fed["dc3"].put("/v1/batch/warnings", batch))


async def test_a_gateway_of_another_datacenter_is_not_a_problem(fed: Federation) -> None:
    dc1, dc2 = fed["dc1"], fed["dc2"]
    for entry in (GATEWAY, ROUTE):
        await dc2.put("/v1/config", entry)
    missing = {item["Service"]: item for item in (await dc2.get("/v1/mesh/status"))["Troubles"]}
    assert "edge" in missing, "it runs nowhere"
    assert missing["shop"]["Remedy"].endswith("that change also applies in dc1")
    await dc1.put("/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "edge"}})
    async with asyncio.timeout(PATIENCE_S):
        while (status := await dc2.get("/v1/mesh/status"))["Troubles"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    assert status["Healthy"]
    assert "edge is registered in dc1" in status["Notes"][0]


async def test_a_secondary_accepts_targets_in_the_primary(fed: Federation) -> None:
    dc2 = fed["dc2"]
    entry = {"Kind": "service-resolver", "Name": "db", "Failover": {"*": {"Datacenters": ["dc1"]}}}
    await dc2.put("/v1/config", entry)
    targets = (await dc2.get("/v1/discovery-chain/db"))["Chain"]["Targets"]
    assert sorted(target["Datacenter"] for target in targets.values()) == ["dc1", "dc2"]
    redirect = {"Kind": "service-resolver", "Name": "db", "Redirect": {"Datacenter": "dc1", "Service": "remote-db"}}
    assert "remote-db" not in str(await dc2.put("/v1/batch/warnings", [{"ConfigEntry": redirect}]))


async def test_an_unreachable_datacenter_is_named(fed: Federation, tmp_path: Path) -> None:
    await fed.partition("dc1")
    try:
        (row,) = await fed["dc2"].put("/v1/mesh/simulate", DENY)
        assert (row["Datacenter"], row["Unchecked"], row["ID"]) == ("dc1", True, "")
        limit = {"Kind": "request-limits", "Name": "idle", "Limits": [{"RequestsPerSecond": 1}]}
        (row,) = await fed["dc2"].put("/v1/mesh/simulate", {"ConfigEntries": [limit]})
        assert (row["Unchecked"], row["ID"]) == (True, "")
        assert "dc1 could not be checked" in await lictor(fed["dc2"], "intentions", "learn", "-apply", code=1)
    finally:
        await fed.heal()


async def test_a_local_token_sees_no_calls_of_another_datacenter(tmp_path: Path) -> None:
    async with federation(tmp_path, acl=True, settings=dict.fromkeys(("dc1", "dc2"), PRIMARY_IS_DC1)) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await asyncio.gather(problems(dc2), record_calls(fed, "dc1"))
        await dc1.put("/v1/batch?dc=dc2", [{"Intention": DENY["Intentions"][0] | {"Action": "allow"}}])
        token = await dc2.put("/v1/acl/token", {"Local": True, "Policies": [{"Name": "global-management"}]})
        for datacenter in (dc1, dc2):
            (row,) = await datacenter.put("/v1/mesh/simulate?dc=dc2", DENY, token=token["SecretID"])
            assert (row["Datacenter"], row["Unchecked"], row["ID"]) == ("dc1", True, "")
            (row,) = await datacenter.put("/v1/mesh/simulate?dc=dc2", DENY, token=dc1.token)
            assert (row["Datacenter"], row["Effect"]) == ("dc1", "cut")


async def test_a_gateway_that_the_token_cannot_look_for_is_unverified(tmp_path: Path) -> None:
    async with federation(tmp_path, acl=True, settings=dict.fromkeys(("dc1", "dc2"), PRIMARY_IS_DC1)) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await problems(dc2)
        for entry in (GATEWAY, ROUTE):
            await dc1.put("/v1/config", entry)
        await dc2.put("/v1/catalog/register", {"Node": "n", "Address": "10.0.0.1", "Service": {"Service": "edge"}})
        rules = 'service_prefix "" {policy="read" intentions="read"} node_prefix "" {policy="read"} operator="read"'
        await dc1.put("/v1/acl/policy", {"Name": "dc1-only", "Rules": rules, "Datacenters": ["dc1"]})
        for is_local in (False, True):
            token = await dc1.put("/v1/acl/token", {"Local": is_local, "Policies": [{"Name": "dc1-only"}]})
            status = await dc1.get("/v1/mesh/status", token=token["SecretID"])
            assert (status["Troubles"], status["Healthy"]) == ([], False)
            assert status["Unverified"] == "dc2 could not be checked for what is not registered here: edge and shop"
        status = await dc1.get("/v1/mesh/status")
        assert (status["Unverified"], status["Healthy"]) == ("", True)
