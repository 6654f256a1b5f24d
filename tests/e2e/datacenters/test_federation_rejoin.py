"""Joins between datacenters that a removal has separated, after each side has changed the federation."""

import asyncio
import socket
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from node.multicluster.federation import links, wan_join
from tests.support.datacenters.replication import (
    FEDERATION,
    PRIMARY_IS_DC1,
    SETTINGS,
    defaults,
    lictor,
    reaches,
    responds,
)
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow

ENTRIES = "/v1/config/service-defaults"


def join(other: Datacenter, flags: str = "") -> str:
    return f"join -wan {flags} {other.config.servers()[0].rpc_endpoint}"


async def leave(fed: Federation) -> None:
    """Let dc3 remove the other two during a partition."""
    await fed.partition("dc3")
    await lictor(fed["dc3"], "force-leave -wan dc1")
    await lictor(fed["dc3"], "force-leave -wan dc2")
    await fed["dc3"].wait_for_links({})
    fed["dc3"].servers["server-1"].faults.block(())
    await fed["dc1"].wait_for_links({"dc2": "up"})
    await fed["dc2"].wait_for_links({"dc1": "up"})


@pytest.mark.parametrize(("joining", "accepting"), [("dc3", "dc1"), ("dc2", "dc3")])
async def test_a_join_does_not_spread_the_removal_of_a_member(tmp_path: Path, joining: str, accepting: str) -> None:
    (third,) = {"dc1", "dc2", "dc3"} - {joining, accepting}
    async with federation(tmp_path, datacenters=3, settings=SETTINGS) as fed:
        await leave(fed)
        error = await lictor(fed[joining], join(fed[accepting]), fails=True)
        assert f"dc3 has removed {third}" in error
        assert f"lictor force-leave -wan {third}" in error
        await fed["dc3"].wait_for_links({})

        await lictor(fed[joining], join(fed[accepting], "-readmit"))
        await fed.wait_for_mesh()
        await fed["dc3"].put("/v1/config", defaults("web"))
        await responds(fed["dc2"], f"{ENTRIES}/web", 200)


async def test_a_join_overrides_a_removal_that_is_not_processed_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(links, "UPDATE_CHECK_S", 3600.0)
    async with federation(tmp_path, datacenters=1) as fed:
        dc1, dc2 = fed["dc1"], fed.add("dc2")
        await dc2.start()
        await lictor(dc2, join(dc1))
        await fed.wait_for_mesh()
        await lictor(dc1, "force-leave -wan dc2")
        link = dc2.servers["server-1"].federation._links._outgoing["dc1"]
        await eventually(lambda: link.was_removed)
        monkeypatch.setattr(link, "retry_now", lambda: None)  # as on a slow link, where the next ping comes late
        await lictor(dc2, join(dc1))
        await fed.wait_for_mesh()


@pytest.mark.parametrize(("joining", "accepting", "kept"), [("dc3", "dc1", "dc1"), ("dc2", "dc3", "dc3")])
async def test_the_operator_chooses_between_two_primaries(
    tmp_path: Path, joining: str, accepting: str, kept: str
) -> None:
    (demoted,) = {"dc1", "dc3"} - {kept}
    async with federation(tmp_path, datacenters=3, settings=SETTINGS) as fed:
        await reaches(fed["dc3"], "replicating")
        await lictor(fed["dc1"], "force-leave -wan dc3")
        await fed["dc3"].wait_for_links({})
        await lictor(fed["dc3"], "operator federation promote")
        for name in ("dc1", "dc3"):
            await fed[name].put("/v1/config", defaults(f"from-{name}"))

        error = await lictor(fed[joining], join(fed[accepting]), fails=True)
        assert "-primary dc1" in error
        assert "-primary dc3" in error
        await fed["dc3"].wait_for_links({})

        await lictor(fed[joining], join(fed[accepting], f"-primary {kept.upper()}"))
        await fed.wait_for_mesh()
        for name in ("dc2", demoted):
            await reaches(fed[name], "replicating", kept)
            assert [row["Name"] for row in await fed[name].get(ENTRIES)] == [f"from-{kept}"]
        discarded = [row["Object"] for row in await fed[demoted].get(f"{FEDERATION}/discarded")]
        assert f"service-defaults from-{demoted}" in discarded
        assert await fed[kept].get(f"{FEDERATION}/discarded") == []


async def test_a_secondary_that_missed_a_removal_does_not_follow_the_removed_one(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=3, settings=SETTINGS) as fed:
        await reaches(fed["dc3"], "replicating")
        await fed["dc2"].stop()
        await lictor(fed["dc1"], "force-leave -wan dc3")
        await fed["dc3"].wait_for_links({"dc2": "down"})
        await lictor(fed["dc3"], "operator federation promote")
        await fed["dc3"].put("/v1/config", defaults("from-dc3"))
        await fed["dc1"].stop()
        await fed["dc2"].start()
        await fed["dc3"].wait_for_links({"dc2": "up"})
        await lictor(fed["dc3"], "operator federation promote")  # announces the primary, and waits for the responses
        assert (await fed["dc2"].get(FEDERATION))["Replication"]["PrimaryDatacenter"] == "dc1"
        await fed["dc1"].start()
        await fed["dc2"].wait_for_links({"dc1": "up"})
        await reaches(fed["dc2"], "replicating")
        assert await fed["dc2"].get(ENTRIES) == []


async def test_a_secondary_of_a_removed_primary_returns_to_the_remaining_one(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=3, settings=SETTINGS) as fed:
        dc1, dc2, dc3 = fed.datacenters.values()
        await reaches(dc3, "replicating")
        await fed.partition("dc1")
        await lictor(dc1, "force-leave -wan dc3")
        await lictor(dc3, "operator federation promote -force")
        await dc3.put("/v1/config", defaults("from-dc3"))
        await responds(dc2, f"{ENTRIES}/from-dc3", 200)
        dc1.servers["server-1"].faults.block(())

        assert (await reaches(dc2, "blocked"))["Conflicts"] == ["service-defaults from-dc3"]
        assert "replicate -replace" in await lictor(dc1, "status -check", fails=True)
        await lictor(dc2, "operator federation replicate -replace")
        await reaches(dc2, "replicating")


async def test_an_automatic_join_is_stored_by_both_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """dc4 starts to follow dc3 while the response of dc1, which has stored the link, is in flight."""
    connect, is_accepted, deliver = wan_join.authenticated_connection, asyncio.Event(), asyncio.Event()

    @asynccontextmanager
    async def delay_first_response(*arguments):
        async with connect(*arguments) as server:
            yield server
        if not is_accepted.is_set():
            is_accepted.set()
            await deliver.wait()

    async with federation(tmp_path, datacenters=3, settings=SETTINGS) as fed:
        await reaches(fed["dc3"], "replicating")
        await lictor(fed["dc1"], "force-leave -wan dc3")
        await fed["dc3"].wait_for_links({})
        await lictor(fed["dc3"], "operator federation promote")

        monkeypatch.setattr(wan_join, "authenticated_connection", delay_first_response)
        dc4 = fed.add("dc4", settings=PRIMARY_IS_DC1, join="dc1")
        await dc4.start()
        await asyncio.wait_for(is_accepted.wait(), PATIENCE_S)
        await lictor(dc4, join(fed["dc3"]))
        await reaches(dc4, "replicating", "dc3")
        deliver.set()

        await fed["dc1"].wait_for_links({"dc2": "up", "dc4": "up"})
        await reaches(dc4, "replicating", "dc1")


async def test_a_join_names_a_silent_address_and_tries_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wan_join, "CONNECT_TIMEOUT_S", 1.5)
    monkeypatch.setattr("node.api.client.client.GRACE_S", 0.1)
    async with federation(tmp_path, datacenters=1) as fed:
        dc2 = fed.add("dc2")
        await dc2.start()
        await dc2.leader()
        with socket.create_server(("127.0.0.1", 0)) as listener:  # it never accepts
            silent = f"127.0.0.1:{listener.getsockname()[1]}"
            output = await lictor(dc2, join(fed["dc1"], f"-wait 1s {silent}"))
        assert f"no server accepts joins at {silent} (timed out)" in output
        await fed.wait_for_mesh()
