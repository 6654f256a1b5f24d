"""``lictor status`` and the metrics in a federation. Each advised command is taken from the remedy and run."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from cli.main import main
from node.multicluster.links.backend import RemoteBackend
from node.observability.diagnosis.findings import CAUSES
from node.observability.traffic import view
from tests.support.datacenters.status import PRIMARY_IS_DC1, advised, lictor, problems
from tests.support.diagnosis.advice import Advice, commands_in
from tests.support.nodes.federation import Datacenter, federation

pytestmark = pytest.mark.slow

REPAIRS = {
    Advice("cluster.LINK_DOWN", "force-leave"),
    Advice("cluster._FORCE_LEAVE", "force-leave"),
    Advice("cluster.PRIMARY_LINK_DOWN", "operator federation promote"),
    Advice("cluster._JOIN", "join"),
    Advice("cluster._REJOIN", "force-leave"),
    Advice("cluster._REJOIN", "join"),
    Advice("cluster._PROMOTE", "operator federation promote"),
    Advice("cluster._OVERWRITE", "operator federation replicate"),
    Advice("cluster.CHANGES_DISCARDED", "operator federation discarded"),
}
INSPECTIONS = {"operator federation status", "status"}
"""What this file covers, for ``tests/gate/test_advice.py``."""


async def gauges(datacenter: Datacenter) -> dict[str, float]:
    text = (await datacenter.request("GET", "/v1/agent/metrics?format=prometheus")).text
    lines = [line for line in text.splitlines() if line.startswith(("lictor_federation_", "lictor_replication_"))]
    return {name: float(value) for name, value in map(str.split, lines)}


async def test_a_link_that_goes_down_is_reported_until_it_is_removed(tmp_path: Path) -> None:
    async with federation(tmp_path, settings={"dc2": PRIMARY_IS_DC1}) as fed:
        dc1, dc2, to_dc1 = fed["dc1"], fed["dc2"], '{remote_datacenter="dc1"}'
        await problems(dc2)
        text = await lictor(dc1, "status", "-check")
        assert "All is well." in text
        local, remote = (line.split() for line in text.splitlines()[-2:])
        assert local == ["dc1", "local", "-", "-", "primary", "-"]
        assert remote[:2] + remote[3:] == ["dc2", "up", "1/1", "replicating", "(primary:", "dc1)", "0.0s"]
        rows = json.loads(await lictor(dc1, "status", "-json", "-datacenter", "dc2"))["Datacenters"]
        assert [(row["Name"], row["Link"], row["LagMs"]) for row in rows] == [
            ("dc2", "local", 0),
            ("dc1", "up", None),
        ]
        values = await gauges(dc2)
        assert values[f"lictor_federation_link_up{to_dc1}"] == 1
        assert 0 < values[f"lictor_federation_link_rtt_seconds{to_dc1}"] < 2

        await fed.partition("dc2")
        values = await gauges(dc2)
        assert values[f"lictor_federation_link_up{to_dc1}"] == 0
        assert values[f"lictor_federation_unreachable_servers{to_dc1}"] == 1
        assert f"lictor_federation_link_rtt_seconds{to_dc1}" not in values
        text = await lictor(dc1, "status", "-check", code=1)
        assert "the link from dc1 to datacenter dc2 has been down" in text
        assert "All is well." not in text
        response = await dc1.request("GET", "/v1/mesh/status?dc=dc2")
        assert (response.status, response.text[:27]) == (500, "No path to datacenter 'dc2'")

        (problem,) = await problems(dc2, "link-down")
        await lictor(dc2, *advised(problem, "operator federation promote"))
        (problem,) = await problems(dc2, "link-down")
        assert "primary" not in problem["Text"]
        await lictor(dc2, *advised(problem, "force-leave"))
        await problems(dc2)
        assert (await dc2.get("/v1/mesh/status"))["Datacenters"] == []
        assert await gauges(dc2) == {}


@pytest.mark.parametrize("recovered", ["dc1", "dc2"])
async def test_a_datacenter_joins_again_after_a_lost_quorum(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], recovered: str
) -> None:
    async with federation(tmp_path, settings=dict.fromkeys(("dc1", "dc2"), PRIMARY_IS_DC1)) as fed:
        lost, other = fed[recovered], fed["dc2" if recovered == "dc1" else "dc1"]
        await lost.stop()
        flags = ("-config", str(lost.config.path), "-node", "server-1", "-peers", "server-1")
        assert await asyncio.to_thread(main, ["operator", "raft", "recover", *flags]) == 0
        assert f"lictor force-leave -wan {recovered}" in capsys.readouterr().out
        await lost.start()
        for datacenter in (lost, other):
            # A server that is still starting rejects links as unknown, which briefly suggests another cause.
            (problem,) = await problems(datacenter, "link-down", remedy=f"force-leave -wan {recovered}; then")
            assert "new cluster ID" in problem["Remedy"]
            force_leave, join, *_ = commands_in(problem["Remedy"])
            assert (force_leave[-1], join[-1]) == (recovered, "ADDRESS")
        await lictor(other, *force_leave)
        await lictor(lost, *join[:-1], other.config.node("server-1").rpc_endpoint)
        await problems(lost)
        await problems(other)
        await fed["dc2"].put("/v1/config", {"Kind": "service-defaults", "Name": "web"})


FAILING = "replication-failing"
HISTORIES = {
    # The primary_datacenter of both, ACLs, and steps: where, what, and the resulting problem of dc1 and of dc2.
    # Only dc2 has retry_join_wan.
    "a removed secondary": ("dc1", False, [
        ("dc1", "remove", "", FAILING),
        ("dc2", "join", "", ""),
        ("dc1", "remove", "", FAILING),
        ("dc2", "advised promote", "", ""),
        ("dc2", "restart", "", ""),
    ]),
    "a removed former primary": ("dc1", True, [
        ("dc2", "promote", "", ""),
        ("dc2", "remove", FAILING, ""),
        ("dc1", "restart", FAILING, ""),
        ("dc1", "join", "", ""),
        ("dc1", "remove", FAILING, ""),
        ("dc1", "advised promote", "", ""),
    ]),
    "a secondary by its stored state alone": ("dc1", False, [
        ("dc2", "unset primary", "", ""),
        ("dc2", "remove", "", FAILING),
        ("dc2", "join", "", ""),
    ]),
    "a snapshot of an earlier role": ("dc1", False, [
        ("dc1", "remove", "", FAILING),
        ("dc2", "save", "", FAILING),
        ("dc2", "advised promote", "", ""),
        ("dc2", "restore", "", ""),
        ("dc2", "restart", "", ""),
        ("dc2", "join", "", ""),
    ]),
    "no primary": ("", False, [
        ("dc1", "remove", "", "wan-join"),
        ("dc2", "restart", "", "wan-join"),
        ("dc2", "join", "", ""),
        ("dc2", "remove", "", ""),
        ("dc2", "restart", "", ""),
    ]),
}  # fmt: skip


async def take_step(own: Datacenter, other: Datacenter, step: str, problem: dict[str, Any], snapshot: Path) -> None:
    """Run a step of `HISTORIES`. Repairs are taken from the remedy of the current problem."""
    token = ("-token", own.token) if own.token else ()
    if step == "remove":
        await lictor(own, "force-leave", *token, "-wan", other.name)
        await own.wait_for_links({})
        await other.wait_for_links({})
    elif step == "promote":
        await lictor(own, "operator", "federation", "promote", *token)
    elif step == "advised promote":
        await lictor(own, *advised(problem, "operator federation promote"), *token)
    elif step in ("save", "restore"):
        await lictor(own, "snapshot", step, *token, str(snapshot))
    elif step == "join":
        words = ["join", "-wan", "-primary", own.name, "ADDRESS"]
        if problem:
            words = advised({"Remedy": problem["Remedy" if problem["Cause"] == FAILING else "Text"]}, "join")
        address = other.config.servers()[0].rpc_endpoint
        await lictor(own, *(address if word == "ADDRESS" else word for word in words), *token)
        await own.wait_for_links({other.name: "up"})
    else:
        await own.stop()
        if step == "unset primary":
            own.config = replace(own.config, primary_datacenter="")
        await own.start()


@pytest.mark.parametrize("history", HISTORIES)
async def test_the_verdict_follows_the_role_and_the_links(tmp_path: Path, history: str) -> None:
    primary, acl, steps = HISTORIES[history]
    settings = dict.fromkeys(("dc1", "dc2"), f'primary_datacenter = "{primary}"' if primary else "")
    entry = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
    async with federation(tmp_path, acl=acl, settings=settings) as fed:
        await problems(fed["dc2"])
        fed["dc2"].token = fed["dc1"].token
        found: dict[str, list[dict[str, Any]]] = {"dc1": [], "dc2": []}
        for name, step, *causes in steps:
            other = fed["dc2" if name == "dc1" else "dc1"]
            await take_step(fed[name], other, step, next(iter(found[name]), {}), tmp_path / "backup.snap")
            for datacenter, cause in zip(fed.datacenters.values(), causes, strict=True):
                found[datacenter.name] = await problems(datacenter, *filter(None, [cause]))
                token = ("-token", datacenter.token) if acl else ()
                text = await lictor(datacenter, "status", "-check", *token, code=int(bool(cause)))
                assert ("All is well." in text) == (not cause), (name, step, text)
                write = await datacenter.request("PUT", "/v1/config", entry)
                assert write.status == (503 if cause == FAILING else 200), (name, step, write.text)


async def test_a_join_that_fails_and_then_replication_that_is_blocked(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=0) as fed:
        dc1, dc2 = fed.add("dc1"), fed.add("dc2", join="dc1")
        await dc2.start()
        (problem,) = await problems(dc2, "wan-join")
        assert dc1.config.servers()[0].rpc_endpoint in problem["Text"]
        assert await gauges(dc2) == {"lictor_federation_join_failing": 1}
        await dc2.put("/v1/config", {"Kind": "service-defaults", "Name": "only-here", "Protocol": "http"})
        await dc2.stop()
        dc2.config = replace(dc2.config, primary_datacenter="dc1")
        await asyncio.gather(dc1.start(), dc2.start())

        (problem,) = await problems(dc1, "replication-blocked")
        assert await problems(dc2, "replication-blocked") == [problem]
        assert "only-here" in await lictor(dc1, *advised(problem, "operator federation status"))
        await lictor(dc1, *advised(problem, "operator federation replicate"))
        (problem,) = await problems(dc1, "changes-discarded")
        await lictor(dc1, "status", "-check")  # it was on purpose
        listing = advised(problem, "operator federation discarded")
        assert "only-here" in await lictor(dc1, *listing)
        await lictor(dc1, *listing, "-clear")
        await problems(dc1)
        await problems(dc2)


async def test_a_secondary_of_a_rebuilt_primary_can_keep_its_copy(tmp_path: Path) -> None:
    async with federation(tmp_path, settings={"dc2": PRIMARY_IS_DC1}) as fed:
        dc2 = fed["dc2"]
        await dc2.put("/v1/config", {"Kind": "service-defaults", "Name": "web"})
        await fed["dc1"].stop()
        await lictor(dc2, "force-leave", "-wan", "dc1")
        rebuilt = fed.add("rebuilt", name="dc1", join="dc2")
        await rebuilt.start()
        (problem,) = await problems(dc2, "replication-blocked")
        await lictor(dc2, *advised(problem, "operator federation promote"))
        await problems(dc2)
        assert [row["Name"] for row in await dc2.get("/v1/config/service-defaults")] == ["web"]


async def test_a_server_from_a_restored_snapshot_is_not_counted_as_a_peer(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        dc1 = fed["dc1"]
        down = {"CheckID": "serfHealth", "Name": "Serf Health Status", "Status": "critical"}
        rows = {"Node": "old", "Address": "127.0.0.9", "Service": {"Service": "consul", "Port": 8300}, "Check": down}
        await dc1.put("/v1/catalog/register", rows)
        (problem,) = await problems(dc1, "server")
        assert "does not count toward the quorum" in problem["Text"]
        assert (await dc1.get("/v1/mesh/status"))["Servers"] == 1
        await lictor(dc1, *advised(problem, "force-leave"))
        await problems(dc1)


async def test_both_ends_report_a_link_that_works_in_one_direction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.multicluster.federation.link.CONFIRM_S", 0.5)
    async with federation(tmp_path, datacenters=1) as fed:
        dc1, dc2 = fed["dc1"], fed.add("dc2", join="dc1")
        unreachable = replace(dc2.config.node("server-1"), advertise_address_wan="127.0.0.2")
        dc2.config = replace(dc2.config, nodes={"server-1": unreachable})
        await dc2.start()
        for datacenter in (dc2, dc1):
            (problem,) = await problems(datacenter, "link-one-way")
            assert "dc1 cannot connect to dc2" in problem["Text"]
            assert "dialable = false" in problem["Remedy"]
        assert "127.0.0.2" in await lictor(dc2, "operator", "federation", "status")

        await dc2.stop()
        dc2.config = replace(dc2.config, federation=replace(dc2.config.federation, dialable=False))
        await dc2.start()
        await problems(dc1)
        await problems(dc2)


async def test_a_secondary_without_a_link_is_not_healthy(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1, settings={"dc1": 'primary_datacenter = "main"'}) as fed:
        (problem,) = await problems(fed["dc1"], "replication-failing")
        assert "replication from main to datacenter dc1 is failing, and has never succeeded" in problem["Text"]
        response = await fed["dc1"].request("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "web"})
        assert (response.status, "is not federated with this one" in response.text) == (503, True)


async def test_why_top_and_status_of_another_datacenter(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        dc1, dc2 = fed["dc1"], fed.add("dc2", servers=3, join="dc1")
        await dc2.start()
        await fed.wait_for_mesh()
        await dc2.put("/v1/agent/service/register", {"Name": "only-in-dc2", "Port": 80})
        text = await lictor(dc1, "why", "-datacenter", "dc2", "only-in-dc2", "consul", code=CAUSES["sidecar"])
        assert "only-in-dc2 on server-1 has no running sidecar" in text
        assert "this report is for dc2" in text
        leader = await dc2.leader()
        assert f"Leader: {leader.federation.local.node.name}" in await lictor(
            dc1, "top", "-once", "-datacenter", "dc2"
        )
        await dc2.stop(next(name for name, server in dc2.servers.items() if server is not leader))
        (problem,) = await problems(dc1, "link-degraded")
        text = await lictor(dc1, *advised(problem, "status"))
        assert "3 servers" in text


async def test_links_are_hidden_from_a_token_that_may_not_read_them(tmp_path: Path) -> None:
    async with federation(tmp_path, acl=True) as fed:
        anonymous = await fed["dc1"].get("/v1/mesh/status", token="")
        assert (anonymous["Datacenters"], anonymous["Healthy"]) == ([], False)
        assert "links and replication were not checked" in anonymous["Unverified"]
        remote = await fed["dc1"].get("/v1/mesh/status?dc=dc2", token=fed["dc2"].token)
        assert [(row["Name"], row["Replication"]) for row in remote["Datacenters"]] == [
            ("dc2", "primary"),
            ("dc1", "primary"),
        ]
        assert remote["Healthy"]


async def test_commands_that_are_run_for_another_datacenter_stay_there(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        dc1, dc2 = fed["dc1"], fed.add("dc2", join="dc1")
        await dc2.start()
        await fed.wait_for_mesh()
        await lictor(dc1, "snapshot", "save", str(tmp_path / "dc1.snap"))
        text = await lictor(dc1, "snapshot", "restore", "-datacenter", "dc2", str(tmp_path / "dc1.snap"), code=1)
        assert "repeat the same command with -foreign" in text
        assert "lictor snapshot" not in text
        for command in ("maint -enable", "leave", "members", "check", "info", "services list", "debug", "reload"):
            text = await lictor(dc1, *command.split(), "-datacenter", "dc2", code=2)
            assert "Run it against an agent in dc2" in text, command
        assert "server-1" in await lictor(dc1, "members", "-datacenter", "DC1")


async def test_why_and_status_of_a_distant_datacenter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    query, in_flight, round_trips = RemoteBackend.query, 0, 0

    async def slow_query(*args: Any, **options: Any) -> Any:
        nonlocal in_flight, round_trips
        if options.get("wait_s"):
            return await query(*args, **options)
        round_trips += not in_flight  # concurrent reads count once
        in_flight += 1
        try:
            for _ in range(20):  # concurrent reads start within a few iterations of the loop, however long those take
                await asyncio.sleep(0)
            return await query(*args, **options)
        finally:
            in_flight -= 1

    async with federation(tmp_path) as fed:
        await fed["dc2"].put("/v1/agent/service/register", {"Name": "web", "Port": 80})
        monkeypatch.setattr(RemoteBackend, "query", slow_query)
        await lictor(fed["dc1"], "why", "-datacenter", "dc2", "web", "consul", code=CAUSES["sidecar"])
        of_why, round_trips = round_trips, 0
        # The wait for fresh reports alone takes longer than this -wait allows for an ordinary read.
        monkeypatch.setattr(view, "WATCHED_S", 0.0)
        await lictor(fed["dc1"], "status", "-check", "-datacenter", "dc2", "-wait", "100ms")
        assert (of_why <= 10, round_trips <= 10) == (True, True), (of_why, round_trips)
