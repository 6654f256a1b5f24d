"""Datacenter names are case-insensitive, as in Consul."""

import json
from pathlib import Path

from tests.support.datacenters.status import problems
from tests.support.nodes.federation import federation


async def test_scopes_and_replication_ignore_case(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=0) as fed:
        primary = fed.add("EU", acl=True, settings='primary_datacenter = "Eu"')
        await primary.start()
        secondary = fed.add("US", acl=True, join="EU", settings='primary_datacenter = "eu"')
        await secondary.start()
        await fed.wait_for_mesh()
        admin = await primary.put("/v1/acl/token", {"Policies": [{"Name": "global-management"}]})
        await primary.put("/v1/kv/a", b"secret")
        await primary.put("/v1/acl/policy", {"Name": "all", "Rules": 'key_prefix "" { policy = "read" }'})
        for number, scope in enumerate(("eu", "EU", "us")):
            deny = {"Name": f"deny-{number}", "Rules": 'key "a" { policy = "deny" }', "Datacenters": [scope]}
            await primary.put("/v1/acl/policy", deny)
            token = await primary.put("/v1/acl/token", {"Policies": [{"Name": "all"}, {"Name": deny["Name"]}]})
            response = await primary.request("GET", "/v1/kv/a", token=token["SecretID"])
            assert response.status == (200 if scope == "us" else 403)
        for datacenter in (primary, secondary):
            await problems(datacenter)
            rows = (await datacenter.get("/v1/mesh/status"))["Datacenters"]
            assert {row["Primary"] for row in rows} == {"EU"}
            response = await datacenter.request("GET", "/v1/mesh/seen?shared", token=admin["SecretID"])
            assert json.loads(response.body)["Unchecked"] == {}
