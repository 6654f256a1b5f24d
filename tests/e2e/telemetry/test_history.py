"""``lictor history`` and ``lictor undo`` on real servers."""

import asyncio
import errno
import hashlib
import io
import itertools
import json
import re
import shlex
import shutil
import signal
import uuid
from contextlib import redirect_stderr, redirect_stdout
from unittest import mock

import aiohttp
import pytest

from cli.main import main
from node.observability.history.archive import Archive
from tests.support.diagnosis.stand import PATIENT
from tests.support.nodes.cluster import cluster
from tests.support.nodes.federation import Federation, federation
from tests.support.nodes.in_process import whole_node
from tests.support.nodes.released import agents
from tests.support.nodes.small_mesh import poll, small_mesh
from tests.support.telemetry.audited_cluster import SERVERS, World, until


async def lictor(datacenter, line, node="client-1"):
    """Return a command's exit code, output and errors."""
    flags = ["-http-addr", datacenter.config.node(node).http_endpoint, "-token", datacenter.token]
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(io.StringIO()) as errors:
        code = await asyncio.to_thread(main, [*shlex.split(line), *flags])
    return code, output.getvalue(), errors.getvalue()


def hint(text):
    return re.search(r"To undo it: lictor (undo \d+-\w+(?: \w\S+)?)", text)[1]


async def test_commands_print_how_to_undo_them_and_acls_apply(tmp_path, monkeypatch):
    monkeypatch.setattr("node.api.desired_state.batches.BATCH_ROWS_MAX", 3)
    document = {
        "KV": {f"app/{name}": "hunter2" for name in ("a", "b", "c", "secret")},
        "Intentions": [{"Source": "web", "Destination": "api", "Action": "allow"}],
        "ConfigEntries": [{"Kind": "service-defaults", "Name": "api", "Protocol": "http"}],
        "Policies": [{"Name": "reader", "Rules": 'key "app/a" { policy = "read" }'}],
        "Roles": [{"Name": "ops", "Policies": ["reader"]}],
    }
    (tmp_path / "mesh.json").write_text(json.dumps(document))
    async with federation(tmp_path, datacenters=1, clients=1, acl=True) as fed:
        dc = fed["dc1"]
        empty = await lictor(dc, "export")
        _, _, applied = await lictor(dc, f"apply {tmp_path}/mesh.json")
        full = await lictor(dc, "export")
        for line in (
            "intentions delete web api",
            "config delete -kind service-defaults -name api",
            "acl role delete -name ops",
        ):
            assert (await lictor(dc, hint((await lictor(dc, line))[2])))[0] == 0
        assert "8 to delete" in (await lictor(dc, f"{hint(applied)} -dry-run"))[1]
        _, _, undone = await lictor(dc, hint(applied))
        assert await lictor(dc, "export") == empty
        await lictor(dc, hint(undone))
        assert await lictor(dc, "export") == full

        _, output, deleted = await lictor(dc, "kv delete -recurse app/")
        assert output == "Success! Deleted keys with prefix: app/\n"
        path = "/v1/history/" + hint(deleted).replace(" ", "/")
        token = (await dc.put("/v1/acl/token", {"Policies": [{"Name": "reader"}]}))["SecretID"]
        for read in ("/v1/history", path):
            text = (await dc.request("GET", read, node="client-1", token=token)).text
            assert ("app/a" in text, "app/secret" in text, "127.0.0.1" in text) == (True, False, False)
        restore = f"/v1/history/restore?prefix=key/&to={hint(undone).split()[1]}"
        assert "app/secret" not in (await dc.request("GET", restore, token=token)).text
        for write in (path, restore, "/v1/history/purge?all"):
            assert (await dc.request("PUT", write, node="client-1", token=token)).status == 403

        await dc.put("/v1/acl/policy", {"Name": "writer", "Rules": 'key_prefix "app/" { policy = "write" }'})
        newer = (await dc.put("/v1/acl/token", {"Policies": [{"Name": "writer"}]}))["SecretID"]
        assert "hunter2" not in (await dc.request("GET", "/v1/history", node="client-1", token=newer)).text
        refusal = await dc.request("PUT", path, node="client-1", token=newer)
        assert (refusal.status, "created before the change" in refusal.text) == (403, True)

        await dc.put("/v1/kv/app/b", b"newer")
        assert "hunter2" not in (await dc.request("GET", "/v1/history", token=token)).text
        accessor = (await dc.put("/v1/acl/token", {}))["AccessorID"]
        assert f"cannot bring back token/{accessor}" in (await lictor(dc, f"acl token delete -id {accessor}"))[2]
        assert '- Value: "hunter2"' in (await lictor(dc, "history key/app/secret"))[1]
        await lictor(dc, "history purge key/app/secret")
        assert "hunter2" not in (await lictor(dc, "history key/app/secret -json"))[1]
        assert (await dc.request("PUT", path)).status == 409
        code, output, _ = await lictor(dc, hint(deleted))
        assert (code, "has changed it since" in output, "were purged" in output) == (1, True, True)
        assert await dc.get("/v1/kv/app/?keys") == ["app/b"]
        await lictor(dc, f"{hint(deleted)} -partial")
        assert await dc.get("/v1/kv/app/?keys") == ["app/a", "app/b", "app/c"]

        keys = json.dumps([{"key": key, "value": ""} for key in ("imported", "_lictor/rejected")])
        code, _, failed = await lictor(dc, f"kv import '{keys}'")
        assert code == 1
        assert "delete key/imported" in (await lictor(dc, hint(failed)))[1]


async def test_a_restore_asks_on_a_terminal_and_covers_queries_and_external_services(tmp_path, monkeypatch):
    async with federation(tmp_path, datacenters=1, clients=1) as fed:
        dc = fed["dc1"]
        await dc.put("/v1/kv/app/a", b"1")
        await dc.put("/v1/catalog/register", {"Node": "rds", "Address": "10.0.0.9", "Service": {"Service": "db"}})
        await dc.request("POST", "/v1/query", json.dumps({"Name": "near", "Service": {"Service": "db"}}).encode())
        (query,) = await dc.get("/v1/query")
        then = (await dc.get("/v1/history?object=prepared-query/near"))["Entries"][0]["ID"]
        await dc.put("/v1/kv/app/a", b"2")
        await dc.put("/v1/catalog/deregister", {"Node": "rds"})
        await dc.request("DELETE", f"/v1/query/{query['ID']}")

        monkeypatch.setattr("cli.commands.history.undo.is_on_terminal", lambda: True)
        for answer, code, count in (("\n", 1, 0), ("y\n", 0, 1)):
            monkeypatch.setattr("sys.stdin", io.StringIO(answer))
            result = await lictor(dc, f"undo key/app/a service/db prepared-query/near -to {then}")
            assert (result[0], "2 to create, 1 to update" in result[1]) == (code, True), result
            assert len(await dc.get("/v1/query")) == count
        assert [row["Node"]["Address"] for row in (await dc.get("/v1/query/near/execute"))["Nodes"]] == ["10.0.0.9"]
        assert (await dc.request("GET", "/v1/kv/app/a?raw")).text == "1"
        for line in (
            "undo",
            "undo -to 10m",
            "undo 12 -to 10m",
            "undo key/a -to 12",
            "undo 12 -prefix ''",
            "undo check/a/b -to 1m",
        ):
            assert (await lictor(dc, line))[0] != 0, line


async def test_a_deleted_tree_returns_without_its_locks(tmp_path):
    async with federation(tmp_path, datacenters=1, clients=1) as fed:
        dc = fed["dc1"]

        async def create_session():  # it fails until the agent's node is in the catalog
            return (await lictor(dc, "session create"))[1].strip()

        session = await until(create_session)
        await lictor(dc, "kv put app/limit 10")
        code, _, errors = await lictor(dc, f"kv put -acquire -session {session} app/leader me")
        assert code == 0, errors
        _, _, deleted = await lictor(dc, "kv delete -recurse app/")
        code, output, _ = await lictor(dc, hint(deleted))
        assert (code, "skip key/app/leader: a value is not kept" in output) == (0, True)
        assert (await lictor(dc, "kv get -keys app/"))[1] == "app/limit\n"


async def test_status_reports_a_history_that_cannot_be_written(tmp_path):
    async with federation(tmp_path, datacenters=1, servers=2, clients=1) as fed:
        dc = fed["dc1"]

        async def failing():
            problems = (await dc.get("/v1/mesh/status", node="client-1"))["Troubles"]
            return {problem["Node"] for problem in problems if problem["Code"] == "history-failing"}

        async def is_reported(nodes):
            await dc.put("/v1/kv/a", uuid.uuid4().bytes)
            return await failing() == nodes

        with mock.patch.object(Archive, "append", side_effect=OSError(errno.ENOSPC, "No space left on device")):
            await until(lambda: is_reported({"server-1", "server-2"}))
        await until(lambda: is_reported(set()))


@pytest.mark.slow
async def test_the_command_that_why_prints_restores_calls(tmp_path):
    async with cluster(tmp_path / "servers", servers=1, clients=1, extra=PATIENT) as made:
        await made.leader()
        async with small_mesh(tmp_path, made.clients["client-1"].backend, "client-1") as mesh:
            await poll(mesh.get, lambda status: status == 200)
            mesh.keep_sending()
            await mesh.run("intentions", "delete", "edge", "shop")
            await poll(mesh.get, lambda status: status != 200)
            _, text = await mesh.lictor("why", "edge", "shop")
            assert "Recent change: intention/edge/shop was deleted" in text
            await mesh.run(*hint(text).split())
            await poll(mesh.get, lambda status: status == 200)


@pytest.mark.slow
async def test_a_secondary_names_the_primary(tmp_path):
    settings = dict.fromkeys(("dc1", "dc2"), 'primary_datacenter = "dc1"')
    async with federation(tmp_path, clients=1, settings=settings) as fed:
        dc = fed["dc2"]
        await fed["dc1"].put("/v1/config", {"Kind": "service-defaults", "Name": "api"})
        await until(lambda: dc.get("/v1/config/service-defaults/api"))
        for name, expected in (("dc2", "belongs to the primary datacenter dc1"), ("dc1", "Undone.")):
            (entry,) = (await dc.get(f"/v1/history?object=service-defaults/api&dc={name}"))["Entries"]
            assert expected in (await lictor(dc, f"undo {entry['Index']} -datacenter {name}"))[1]


@pytest.fixture
async def world(tmp_path):
    """Three servers that are processes, and a client agent."""
    async with aiohttp.ClientSession() as session:
        fed = Federation(tmp_path, session)
        dc = fed.add("dc1", servers=3, clients=1)
        with agents() as processes:
            made = World(dc, dc, processes)
            try:
                for name in SERVERS:
                    made.start(name)
                dc.nodes["client-1"] = whole_node(dc.config, "client-1")
                await dc.nodes["client-1"].start()
                yield made
            finally:
                await fed.close()


@pytest.mark.slow
async def test_100_000_deleted_keys_return_after_the_leader_is_killed(world):
    dc = world.primary
    await world.leader()
    for start in range(0, 100_000, 1000):
        keys = [{"KV": {"Key": f"app/{n}", "Value": f"{n:064}", "Flags": n}} for n in range(start, start + 1000)]
        await dc.put("/v1/batch", keys, node="client-1")

    async def export():
        code, output, errors = await lictor(dc, "kv export -wait 5m app/")
        assert code == 0, errors
        return hashlib.sha256(output.encode()).hexdigest()

    exported = await export()
    leader = await world.leader()
    survivor = next(name for name in SERVERS if name != leader)
    written = []

    async def write_others():
        for key in (f"other/{number}" for number in itertools.count()):
            if (await dc.request("PUT", f"/v1/kv/{key}", b"x", node="client-1")).status == 200:
                written.append(key)
            await asyncio.sleep(0.05)

    async def term():
        return (await dc.get("/v1/agent/self", node=survivor))["Stats"]["raft"]["term"]

    writer = asyncio.create_task(write_others())
    assert (await dc.request("DELETE", "/v1/kv/app/?recurse", node="client-1")).status == 200
    world.processes[leader].end(signal.SIGKILL)
    (entry,) = (await until(lambda: dc.get("/v1/history?prefix=key/app/&limit=1", node=survivor)))["Entries"]
    elected = await term()
    code, output, errors = await lictor(dc, f"undo {entry['Index']}", survivor)
    writer.cancel()
    assert (code, "100,000 to create" in output) == (0, True), errors
    assert await term() == elected
    assert await export() == exported
    assert set() < set(written) <= set(await dc.get("/v1/kv/other/?keys", node=survivor))


@pytest.fixture
async def dc(tmp_path):
    async with federation(tmp_path, datacenters=1, servers=3, clients=1) as fed:
        yield fed["dc1"]


@pytest.mark.slow
async def test_a_purge_reaches_a_server_that_was_down_and_the_history_outlives_each_copy(dc):
    for key in ("password", "limit"):
        await dc.put(f"/v1/kv/{key}", b"old")
    await dc.put("/v1/snapshot", (await dc.request("GET", "/v1/snapshot")).body)  # the log can no longer be replayed

    async def is_complete(name):
        listing = await dc.get("/v1/history?stale&prefix=key/", node=name)
        after = [entry["Changes"][0]["After"] for entry in listing["Entries"]]
        return after == [None, {"Value": "old"}, None] and not listing["Gaps"]

    await dc.stop("server-1")
    assert "server-1 has not confirmed" in (await lictor(dc, "history purge key/password"))[2]
    await dc.start("server-1")
    await until(lambda: is_complete("server-1"))
    for name in SERVERS:
        await dc.stop(name)
        shutil.rmtree(dc.config.node(name).data_dir / "raft" / "history")
        await dc.start(name)
        await until(lambda name=name: is_complete(name))
