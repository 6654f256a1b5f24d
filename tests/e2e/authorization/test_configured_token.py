"""A token that a server's file names cannot be revoked, because that server would still accept it."""

import uuid
from pathlib import Path

import pytest

from node.host.files import write_private
from node.host.host_tokens import MANAGEMENT, token_path
from tests.support.datacenters.replication import SETTINGS, reaches
from tests.support.nodes.federation import federation
from tests.support.nodes.set_up_hosts import set_up_hosts

pytestmark = pytest.mark.slow

MANAGER = {"Policies": [{"Name": "global-management"}]}


async def test_the_initial_token_can_be_revoked_once_no_server_has_it(tmp_path: Path) -> None:
    async with federation(tmp_path, servers=3, acl=True, settings=SETTINGS) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        initial = dc1.token
        path = f"/v1/acl/token/{(await dc1.get('/v1/acl/token/self'))['AccessorID']}"
        dc1.token = dc2.token = (await dc1.put("/v1/acl/token", MANAGER))["SecretID"]
        await reaches(dc2, "replicating")
        write_private(Path(dc1.config.acl_token_file), str(uuid.uuid4()).encode())
        for name in ("server-1", "server-2"):
            await dc1.stop(name)
            await dc1.start(name)

        for datacenter, method, body in ((dc1, "DELETE", None), (dc1, "PUT", {}), (dc2, "DELETE", None)):
            refusal = await datacenter.request(method, path, body)
            assert (refusal.status, "configuration of server-3" in refusal.text) == (400, True), refusal.text
        await dc1.put(path, MANAGER | {"Description": "in a file"})

        await dc1.stop("server-3")
        await dc1.start("server-3")
        assert (await dc1.request("DELETE", path)).status == 200
        for name in dc1.servers:
            assert (await dc1.request("PUT", "/v1/kv/a", b"1", node=name, token=initial)).status == 403


def test_rotating_a_servers_token_revokes_the_one_in_its_file(tmp_path: Path) -> None:
    with set_up_hosts(tmp_path, "server-1") as (server,):
        server.set_up_server()
        old = token_path(server.directory, MANAGEMENT).read_text().strip()
        assert "Replaced the management token" in server.shell("lictor setup rotate-token")
        assert "ACL not found" in server.shell(f"lictor acl token list -token {old} 2>&1 || true")
        assert server.shell("lictor acl token list").count("global-management") == 1
