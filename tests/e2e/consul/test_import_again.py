"""An import that starts after the cutover keeps what was written to Lictor since the first one."""

import asyncio
import json
import uuid
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from node.migration.importing.importer import Importer
from node.observability.history.archive import Archive
from node.observability.history.imports import MARKER_KEY
from raftstate.state.commands import KVDelete
from tests.support.datacenters.replication import PRIMARY_IS_DC1, defaults, lictor, reaches, responds
from tests.support.nodes.federation import Datacenter, federation

pytestmark = pytest.mark.slow

ACCESSOR = str(uuid.UUID(int=7 << 64))
INTENTION = "/v1/connect/intentions/exact?source=web&destination=api"


def printer(port: int) -> dict[str, Any]:
    return {"Node": "printer", "Address": "192.0.2.7", "Service": {"Service": "ipp", "Port": port}}


def outcome(output: str) -> tuple[set[str], set[str]]:
    """Return the names of the objects that an import has written, and of those that it has kept."""
    report, _ = json.JSONDecoder().raw_decode(output, output.index("{\n"))
    kept = {item["Name"] for item in report["LeftOut"] if "-overwrite" in item["Reason"]}
    return {item["Name"] for item in report["Changes"]}, kept


async def fill(old: Datacenter) -> None:
    for key in ("changed", "deleted", "only-there"):
        await old.put(f"/v1/kv/{key}", b"1")
    await old.put(INTENTION, {"Action": "allow"})
    await old.put("/v1/config", defaults("api"))
    await old.put("/v1/acl/policy", {"Name": "deploy", "Rules": 'operator = "write"'})
    await old.put("/v1/acl/token", {"AccessorID": ACCESSOR})
    await old.put("/v1/catalog/register", printer(631))
    await old.request("POST", "/v1/query", {"Name": "near", "Service": {"Service": "api"}})


async def change(new: Datacenter) -> None:
    await new.put("/v1/kv/changed", b"2")
    await new.put(INTENTION, {"Action": "deny"})
    await new.put("/v1/config", defaults("api", "grpc"))
    await new.put("/v1/catalog/register", printer(632))
    policy = await new.get("/v1/acl/policy/name/deploy")
    (query,) = await new.get("/v1/query")
    for path in ("kv/deleted", f"acl/token/{ACCESSOR}", f"acl/policy/{policy['ID']}", f"query/{query['ID']}"):
        assert (await new.request("DELETE", f"/v1/{path}")).status == 200


async def test_a_new_import_keeps_what_was_changed_here_since_the_first_one(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=0) as fed:
        old, new = (fed.add(label, name="dc1", acl=True) for label in ("old", "new"))
        await old.start()
        await new.start()
        command = f"import -json -from {old.config.node('server-1').http_endpoint} -from-token {old.token}"

        async def run(flag: str = "", *, fails: bool = False) -> tuple[set[str], set[str]]:
            return outcome(await lictor(new, f"{command} {flag}", fails=fails))

        await fill(old)
        await new.put("/v1/kv/changed", b"from a rehearsal")
        assert "changed" in (await run())[0]
        await change(new)
        await old.put("/v1/kv/only-there", b"2")
        changed_here = {"changed", "deleted", "web => api", "api", "printer", ACCESSOR, "deploy", "near"}
        assert await run("-dry-run", fails=True) == await run(fails=True) == ({"only-there"}, changed_here)
        assert await run(fails=True) == (set(), changed_here)
        assert await run("-overwrite") == (changed_here, set())

        await old.put(f"/v1/acl/token/{ACCESSOR}", {"Description": "changed there"})
        assert await run() == ({ACCESSOR}, set())


class Clusters:
    """An old and a new cluster."""

    def __init__(self, old: Datacenter, new: Datacenter) -> None:
        self.old = old
        self.new = new

    async def run(self, flags: str = "", *, fails: bool = False) -> tuple[set[str], set[str]]:
        source = f"-from {self.old.config.node('server-1').http_endpoint} -from-token {self.old.token}"
        return outcome(await lictor(self.new, f"import -json {source} {flags}", fails=fails))

    async def forget_marker(self) -> None:
        """Leave the cluster as an import of 0.14.0 does."""
        (await self.new.servers["server-1"].backend.apply(KVDelete(MARKER_KEY))).unwrap()

    async def expire_history(self) -> None:
        await self.new.servers["server-1"].core.history.use(lambda archive: Archive.expire(archive, 2.0**40))

    async def restore_own_backup(self, folder: Path) -> None:
        await lictor(self.new, f"snapshot save {folder}/backup.snap")
        await lictor(self.new, f"snapshot restore {folder}/backup.snap")


@pytest.fixture
async def both(tmp_path: Path):
    async with federation(tmp_path, datacenters=0) as fed:
        old, new = (fed.add(label, name="dc1", acl=True) for label in ("old", "new"))
        await old.start()
        await new.start()
        yield Clusters(old, new)


def intention(source: str) -> str:
    return f"/v1/connect/intentions/exact?source={source}&destination=api"


@pytest.mark.parametrize("has_marker", [True, False])
async def test_a_change_is_kept_although_no_import_has_written_the_object(both: Clusters, has_marker: bool) -> None:
    for side in (both.old, both.new):
        await side.put(INTENTION, {"Action": "allow"})
        await side.put(intention("shop"), {"Action": "allow"})
    assert "web => api" not in (await both.run())[0]
    if not has_marker:
        await both.forget_marker()
    for source in ("web", "cron", "only-here"):
        await both.new.put(intention(source), {"Action": "deny"})
    for source, action in (("cron", "allow"), ("shop", "deny"), ("job", "deny")):
        await both.old.put(intention(source), {"Action": action})
    kept = {"web => api", "cron => api", "only-here => api"}
    assert await both.run("-prune", fails=True) == ({"shop => api", "job => api"}, kept)
    assert await both.run("-prune", fails=True) == (set(), kept)


@pytest.mark.parametrize("has_marker", [True, False])
@pytest.mark.parametrize("loss", ["expiry", "restore"])
async def test_nothing_is_changed_or_recreated_where_the_history_is_too_short(
    both: Clusters, tmp_path: Path, loss: str, has_marker: bool
) -> None:
    await fill(both.old)
    await both.run()
    await change(both.new)
    if not has_marker:
        await both.forget_marker()
    await (both.expire_history() if loss == "expiry" else both.restore_own_backup(tmp_path))
    await both.old.put("/v1/kv/only-there", b"2")
    different = {"changed", "deleted", "web => api", "api", "printer", ACCESSOR, "deploy", "near", "only-there"}
    for _ in range(2):
        assert await both.run(fails=True) == (set(), different)
    assert await both.run("-overwrite") == (different, set())
    await both.old.put(INTENTION, {"Action": "deny"})
    await both.old.put(intention("new"), {"Action": "deny"})
    assert await both.run() == ({"web => api", "new => api"}, set())
    await both.expire_history()
    await both.old.put(intention("newer"), {"Action": "deny"})
    assert await both.run(fails=True) == (set(), {"newer => api"})


@pytest.mark.parametrize("has_marker", [True, False])
async def test_overwrite_does_not_expose_what_only_this_cluster_has(both: Clusters, has_marker: bool) -> None:
    await both.run()
    for source in ("cron", "job"):
        await both.new.put(intention(source), {"Action": "deny"})
    if not has_marker:
        await both.forget_marker()
    await both.expire_history()
    await both.run("-overwrite")
    await both.old.put(intention("cron"), {"Action": "allow"})
    assert await both.run("-prune", fails=True) == (set(), {"cron => api", "job => api"})


async def test_a_running_watch_imports_new_objects_without_the_history(both: Clusters) -> None:
    await both.old.put("/v1/kv/deleted", b"1")
    await both.run()
    await both.new.request("DELETE", "/v1/kv/deleted")
    await both.expire_history()
    old, new = (Api(side.config.node("server-1").http_endpoint, token=side.token) for side in (both.old, both.new))
    importer = Importer(old, new, prune=False, keeps_changes=True)
    assert (await asyncio.to_thread(importer.run)).changes == []
    await both.old.put(INTENTION, {"Action": "deny"})
    assert [item.row.name for item in (await asyncio.to_thread(importer.run)).changes] == ["web => api"]


async def test_a_rename_does_not_hide_that_a_policy_was_narrowed(both: Clusters) -> None:
    policy = await both.old.put("/v1/acl/policy", {"Name": "deploy", "Rules": 'operator = "write"'})
    path = f"/v1/acl/policy/{policy['ID']}"
    await both.run()
    await both.new.put(path, {"Name": "deploy", "Rules": 'operator = "read"'})
    await both.old.put(path, {"Name": "release", "Rules": 'operator = "write"'})
    await both.run(fails=True)
    assert (await both.new.get(path))["Rules"] == 'operator = "read"'
    assert await both.run("-overwrite") == ({"release"}, set())


async def test_only_an_operator_records_an_import(both: Clusters) -> None:
    management = both.new.token
    both.new.token = (await both.new.put("/v1/acl/token", {}))["SecretID"]
    assert (await both.new.request("PUT", "/v1/history/import")).status == 403
    assert not (await both.new.get("/v1/history/import"))["IsMarked"]
    both.new.token = management
    await both.run("-dry-run")
    assert not (await both.new.get("/v1/history/import"))["IsMarked"]
    await both.run()
    assert (await both.new.get("/v1/history/import"))["IsMarked"]


async def test_an_import_into_a_secondary_keeps_what_was_changed_in_the_primary(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=0) as fed:
        old = fed.add("old", name="dc2", acl=True)
        primary = fed.add("dc1", acl=True, settings=PRIMARY_IS_DC1)
        await old.start()
        await primary.start()
        command = f"import -json -from {old.config.node('server-1').http_endpoint} -from-token {old.token}"
        await fill(old)
        await lictor(primary, command)
        await primary.put(INTENTION, {"Action": "deny"})
        assert (await primary.request("DELETE", f"/v1/acl/token/{ACCESSOR}")).status == 200
        await old.put("/v1/config", defaults("api", "grpc"))

        secondary = fed.add("dc2", acl=True, settings=PRIMARY_IS_DC1, join="dc1")
        await secondary.start()
        await reaches(secondary, "replicating")
        secondary.token = (await primary.put("/v1/acl/token", {"Policies": [{"Name": "global-management"}]}))[
            "SecretID"
        ]
        await responds(secondary, "/v1/acl/token/self", 200)
        imported = {"api", "changed", "deleted", "only-there", "printer", "near"}
        assert outcome(await lictor(secondary, command, fails=True)) == (imported, {"web => api", ACCESSOR})

        await old.put("/v1/config", defaults("api", "http2"))
        assert outcome(await lictor(secondary, command, fails=True)) == ({"api"}, {"web => api", ACCESSOR})

        await old.put("/v1/kv/only-there", b"2")
        await primary.stop()
        await secondary.wait_for_links({"dc1": "down"})
        assert outcome(await lictor(secondary, command, fails=True))[0] == {"only-there"}

        await lictor(secondary, "operator federation promote -force")
        assert outcome(await lictor(secondary, command, fails=True))[1] >= {"web => api", ACCESSOR}
