"""Mesh calls between federated datacenters, with real agents and sidecars."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from node.server.mesh_ca import authority as ca
from raftstate.clock import utc_now
from tests.support.datacenters.status import advised, lictor
from tests.support.diagnosis.advice import Advice
from tests.support.nodes.federation import federation
from tests.support.nodes.small_mesh import poll
from tests.support.promises import eventually
from tests.support.sidecars.linked_mesh import Workload, allow

pytestmark = pytest.mark.slow

REPAIRS = {Advice("calls.ALLOW_CASES", "intentions create")}
INSPECTIONS = {"sidecars"}
"""What this file covers, for ``tests/gate/test_advice.py``."""
REDIRECT = {"Service": "api", "Datacenter": "dc2"}


@pytest.mark.smoke
async def test_calls_follow_intentions_revocations_and_the_link(tmp_path: Path) -> None:
    async with federation(tmp_path, clients=1, acl=True) as fed, AsyncExitStack() as stack:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await Workload(stack, dc1, "api").start()
        await Workload(stack, dc2, "api").start()
        web = await Workload(stack, dc1, "web", "client-1").start("api,far=api@dc2,lost=api@dc9")
        await allow(dc1, "web", "api")
        await web.until_reply("api", "api@dc1")
        assert await web.call("far") == "", "the destination's intentions decide"
        why = await poll(
            lambda: dc1.get("/v1/mesh/why?source=web&destination=api@dc2"), lambda why: why["Cause"] == "denied"
        )
        await lictor(dc1, *advised(why, "intentions create"), "-token", dc2.token)
        await web.until_reply("far", "api@dc2")
        (problem,) = (
            row for row in (await dc1.get("/v1/mesh/status?fresh"))["Troubles"] if row["Service"] == "api@dc9"
        )
        assert "datacenter dc9 is not linked" in problem["Text"]
        assert await web.call("lost") == ""
        assert "No path to datacenter 'dc9'" in web.config.upstreams[2].error

        # The instances have the same ID in both datacenters, and a revocation applies only to the issuer's.
        near, far = await web.connect("api"), await web.connect("far")
        assert (await near.ask(), await far.ask()) == ("api@dc1", "api@dc2")
        await dc2.put("/v1/connect/revocations", {"Kind": "instance", "Value": "api-1"})
        await far.closed()
        await eventually(lambda: any(row.revocations for row in web.config.linked_trust))
        assert await near.ask() == "api@dc1"
        await dc2.request("DELETE", "/v1/connect/revocations?kind=instance&value=api-1")
        await web.until_reply("far", "api@dc2")

        far = await web.connect("far")
        assert await far.ask() == "api@dc2"
        await dc1.put("/v1/agent/force-leave/dc2?wan=1")
        await far.closed()
        await eventually(lambda: not web.config.linked_trust)
        assert (await web.call("far"), await near.ask()) == ("", "api@dc1")


async def test_failover_and_redirect_with_replicated_entries(tmp_path: Path) -> None:
    settings = dict.fromkeys(("dc1", "dc2"), 'primary_datacenter = "dc1"')
    async with federation(tmp_path, settings=settings) as fed, AsyncExitStack() as stack:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await allow(dc1, "web", "api")
        failover = {"*": {"Datacenters": ["dc9", "dc1", "dc2"]}}
        await dc1.put("/v1/config", {"Kind": "service-resolver", "Name": "api", "Failover": failover})
        await Workload(stack, dc1, "api").start()
        local = await Workload(stack, dc2, "api").start()
        web = await Workload(stack, dc2, "web").start("api,far=api@dc1")
        await web.until_reply("api", "api@dc2")
        await web.until_reply("far", "api@dc1")  # both sides have the other's roots
        await eventually(lambda: sum(map(bool, web.config.upstreams[0].targets.values())) == 2)  # it has replicated

        await local.app.stop()
        assert await web.call("api") == "api@dc1", "the first call after the app has died"
        await local.app.start()
        await web.until_reply("api", "api@dc2")

        await dc2.put("/v1/agent/service/maintenance/api-1?enable=true")
        await web.until_reply("api", "api@dc1")
        await poll(
            lambda: dc2.get("/v1/mesh/status"), lambda status: "calls depend on api@dc9 and api@dc1" in str(status)
        )
        await dc2.put("/v1/agent/service/maintenance/api-1?enable=false")
        await web.until_reply("api", "api@dc2")

        await dc1.put("/v1/config", {"Kind": "service-resolver", "Name": "api", "Redirect": {"Datacenter": "dc1"}})
        await web.until_reply("api", "api@dc1")
        assert "api in datacenter dc1" in await lictor(dc2, "config", "chain", "api")


async def test_rotations_and_restarts_while_the_link_is_down_break_no_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with federation(tmp_path) as fed, AsyncExitStack() as stack:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await allow(dc2, "web", "api")
        api = await Workload(stack, dc2, "api").start()
        web = await Workload(stack, dc1, "web").start("api@dc2")
        await web.until_reply("api", "api@dc2")
        live = await web.connect("api")
        await fed.partition("dc2")
        for datacenter, workload in ((dc1, web), (dc2, api), (dc2, api)):
            config, leaf = workload.config, workload.config.leaf
            await datacenter.put("/v1/connect/ca/rotate")
            await eventually(lambda: config.leaf != leaf)  # noqa: B023 - awaited within the iteration
            assert (await web.call("api"), await live.ask()) == ("api@dc2", "api@dc2")
        assert len(web.config.linked_trust[0].roots) == 1

        # The old roots outlive their leaves until dc1 has acknowledged the new one.
        authority = (await dc2.leader()).backend.authority
        assert authority is not None

        async def roots_after_retiring() -> int:
            with monkeypatch.context() as patch:
                patch.setattr(ca, "RETIRE_MARGIN_S", -authority.leaf_ttl_s())
                await authority.retire_old_roots(utc_now())
            return len((await dc2.get("/v1/connect/ca/roots"))["Roots"])

        assert await roots_after_retiring() == 3

        await web.stop()
        await dc1.stop()
        await dc1.start()
        await web.start("api@dc2")
        assert await web.call("api") == "api@dc2"
        assert len(web.config.linked_trust[0].roots) == 1

        await fed.heal()
        await eventually(lambda: len(web.config.linked_trust[0].roots) == 3)
        assert await web.call("api") == "api@dc2"
        await poll(roots_after_retiring, lambda count: count == 1)
        await web.until_reply("api", "api@dc2")


async def test_a_remote_service_is_not_mistaken_for_a_local_one(tmp_path: Path) -> None:
    async def hang_on_request(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.readline() == b"\n":
            writer.write(b"ok\n")
        await finished.wait()
        writer.close()

    finished = asyncio.Event()

    async with federation(tmp_path) as fed, AsyncExitStack() as stack:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        await allow(dc2, "web", "api")
        await dc1.put("/v1/config", {"Kind": "service-resolver", "Name": "old", "Redirect": REDIRECT})
        await Workload(stack, dc1, "api").start()
        await Workload(stack, dc2, "api").start(handler=hang_on_request)
        web = await Workload(stack, dc1, "web").start("api@dc2,old")
        stack.callback(finished.set)
        await web.until_reply("api", "ok")
        assert "but go to api@dc2" in (await dc1.get("/v1/mesh/why?source=web&destination=old"))["Text"]
        assert [item.destination for item in web.config.upstreams] == ["api@dc2", "api@dc2"]
        finished.set()
        finished = asyncio.Event()
        stack.callback(finished.set)

        async def abandoned() -> list[dict[str, str]]:
            connection = await web.connect("api")
            connection.writer.write(b"hang\n")
            await asyncio.sleep(0.4)  # the client's timeout
            connection.writer.close()
            problems = (await dc1.get("/v1/mesh/status?fresh"))["Troubles"]
            return [row for row in problems if "get no response" in row["Text"]]

        (problem,) = await poll(abandoned, bool)
        assert (problem["Service"], "lictor why web api@dc2" in problem["Remedy"]) == ("api@dc2", True)
