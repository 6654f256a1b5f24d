"""An import that starts after the cutover keeps what was written to Lictor since the last one."""

from __future__ import annotations

import json
import uuid
from pathlib import Path
from typing import Any

import pytest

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


async def test_a_new_import_keeps_what_was_changed_here_since_the_last_one(tmp_path: Path) -> None:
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
