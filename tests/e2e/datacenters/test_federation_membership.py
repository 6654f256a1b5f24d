"""Joining and leaving a federation, and following changes of a datacenter's servers and node CA."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from node.backend.protocol.operator_rpcs import GetFederation
from node.config.file import parse_config
from node.multicluster.links.local_cluster import LocalCluster
from node.version import LICTOR_VERSION
from raftstate.model.rows.link import Link
from tests.support.nodes.federation import Datacenter, federation
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow


def address_of(datacenter: Datacenter) -> str:
    return datacenter.config.servers()[0].rpc_endpoint


async def lictor(datacenter: Datacenter, *arguments: str) -> str:
    """Run a command against the first server, and return its output."""
    command = [sys.executable, "-P", "-m", "cli", *arguments]
    environment = {"LICTOR_HTTP_ADDR": datacenter.config.servers()[0].http_endpoint}
    done = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def test_one_address_gives_a_full_mesh_and_a_removal_reaches_everyone(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=3) as fed:  # dc2 and dc3 know only dc1's address
        dc1, dc2, dc3 = fed.datacenters.values()
        assert await dc2.put("/v1/kv/direct?dc=dc3", b"x") is True
        members = await dc2.get("/v1/agent/members?wan=1")
        assert sorted((row["Name"], row["Status"]) for row in members) == [(f"server-1.dc{n}", 1) for n in (1, 2, 3)]
        assert {row["Tags"]["lictor"] for row in members} == {LICTOR_VERSION}
        coordinates = await dc2.get("/v1/coordinate/datacenters")
        assert [row["Datacenter"] for row in coordinates] == ["dc1", "dc2", "dc3"]

        refused = await dc2.request("PUT", "/v1/agent/force-leave/server-1.dc3?wan=1")
        assert (refused.status, "force-leave -wan dc3" in refused.text) == (409, True)
        assert "datacenter dc3" in await lictor(dc2, "force-leave", "-wan", "dc3")
        await dc1.wait_for_links({"dc2": "up"})
        await dc3.wait_for_links({})
        assert (await dc3.request("PUT", "/v1/kv/late?dc=dc1", b"x")).status == 500

        await dc3.stop()
        await dc3.start()  # its retry_join must not undo the removal
        joins: Any = dc3.servers["server-1"].federation._joins
        has_joined, problem = await joins._join_all([address_of(dc1)])
        assert (has_joined, "was removed from the federation" in problem) == (False, True)

        await lictor(dc3, "join", "-wan", address_of(dc1))
        await fed.wait_for_mesh()
        assert "ms (using WAN coordinates)" in await lictor(dc3, "rtt", "-wan", "server-1.dc2")


async def test_a_join_needs_a_secret_and_a_unique_name(tmp_path: Path) -> None:
    async with federation(tmp_path) as fed:
        dc1, keyless, twin = fed["dc1"], fed.add("dc3", has_key=False), fed.add("twin", name="DC2")
        await asyncio.gather(keyless.start(), twin.start())
        path = f"/v1/agent/join/{address_of(dc1)}?wan=1"

        assert "JoinTokn" in (await keyless.request("PUT", path, {"JoinTokn": "x"})).text
        assert "needs ?wan=1" in (await keyless.request("PUT", path.partition("?")[0], {"JoinToken": "x"})).text
        assert "needs a secret" in (await keyless.request("PUT", path)).text
        assert "no `encrypt` key" in (await dc1.request("PUT", f"/v1/agent/join/{address_of(keyless)}?wan=1")).text
        for issuer, role, problem in ((dc1, "client", "is for a client"), (twin, "datacenter", "another cluster")):
            token = (await issuer.put("/v1/operator/join-token", {"Role": role}))["Token"]
            response = await keyless.request("PUT", path, {"JoinToken": token})
            assert (response.status, problem in response.text) == (403, True), response.text
        for target in (dc1, fed["dc2"]):
            response = await twin.request("PUT", f"/v1/agent/join/{address_of(target)}?wan=1")
            assert (response.status, "two different clusters are named DC2" in response.text) == (409, True)
        assert await twin.get("/v1/catalog/datacenters") == ["DC2"]
        assert await dc1.get("/v1/catalog/datacenters") == ["dc1", "dc2"]
        await twin.stop()

        (tmp_path / "join.token").write_text(await lictor(dc1, "join-token", "create", "-role", "datacenter"))
        await lictor(keyless, "join", "-wan", "-join-token-file", str(tmp_path / "join.token"), address_of(dc1))
        assert await keyless.put("/v1/kv/joined?dc=dc1", b"x") is True
        await fed.wait_for_mesh()


async def test_a_datacenter_behind_nat_learns_a_new_address_from_a_third_one(tmp_path: Path) -> None:
    async with federation(tmp_path) as fed:
        dc2, hidden = fed["dc2"], fed.add("dc3", join="dc1", dialable=False)
        await hidden.start()
        await fed.wait_for_mesh()
        await dc2.stop()
        (port,) = free_ports(1)
        old_port = dc2.config.node("server-1").rpc_port
        text = dc2.config.path.read_text().replace(f"rpc_port = {old_port}", f"rpc_port = {port}")
        dc2.config = parse_config(text, dc2.config.path)
        await dc2.start()
        await fed.wait_for_mesh()
        assert await hidden.put("/v1/kv/key?dc=dc2", b"x") is True


async def test_a_datacenter_behind_nat_reports_a_removal_and_accepts_a_rejoin(tmp_path: Path) -> None:
    async with federation(tmp_path) as fed:
        await fed.add("dc3", join="dc1", dialable=False).start()
        await fed.wait_for_mesh()
        await lictor(fed["dc1"], "force-leave", "-wan", "dc2")
        await fed["dc2"].wait_for_links({})
        await lictor(fed["dc2"], "join", "-wan", address_of(fed["dc1"]))
        await fed.wait_for_mesh()


@pytest.mark.parametrize(("bind", "wan"), [("::", "127.0.0.1"), ("0.0.0.0", "::1")])
async def test_a_wildcard_also_covers_an_advertised_address_of_the_other_family(
    tmp_path: Path, bind: str, wan: str
) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        dc2 = fed.add("dc2", join="dc1")
        addresses = f'bind_address = "{bind}"\nadvertise_address = "127.0.0.1"\nadvertise_address_wan = "{wan}"\n'
        dc2.config = parse_config(dc2.config.path.read_text() + addresses, dc2.config.path)
        await dc2.start()
        await fed.wait_for_mesh()
        assert await fed["dc1"].put("/v1/kv/key?dc=dc2", b"x") is True


async def test_links_follow_a_new_leader_a_new_address_and_a_new_node_ca(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=1) as fed:
        settings = '[liveness]\nheartbeat = "100ms"\nnode_ttl = "500ms"'
        dc1, dc2 = fed["dc1"], fed.add("dc2", servers=3, settings=settings)
        await dc2.start()
        await dc2.put(f"/v1/agent/join/{address_of(dc1)}?wan=1")  # once: nothing repeats this join
        await fed.wait_for_mesh()
        rows = dc1.servers["server-1"].federation.local.rows

        index = (await dc1.request("GET", "/v1/kv/key?dc=dc2")).headers["X-Consul-Index"]
        watcher = asyncio.ensure_future(dc1.get(f"/v1/kv/key?dc=dc2&index={index}"))
        leader = (await dc2.leader()).node
        await dc2.stop(leader.name)
        assert await dc1.put("/v1/kv/key?dc=dc2", b"x") is True
        assert (await watcher)[0]["Value"] == "eA=="

        (port,) = free_ports(1)
        text = dc2.config.path.read_text().replace(f"rpc_port = {leader.rpc_port}", f"rpc_port = {port}")
        dc2.config = parse_config(text, dc2.config.path)
        await dc2.start(leader.name)
        await eventually(lambda: f"127.0.0.1:{port}" in {server.address for server in rows()["dc2"].servers})

        old_certificates = {path: path.read_bytes() for path in dc2.config.tls_dir.glob("server-?.pem")}
        await dc2.put("/v1/operator/join-token")  # shares the CA's key, if that has not happened yet
        await dc2.put("/v1/operator/node-ca/rotate")
        await eventually(lambda: rows()["dc2"].node_ca.count("BEGIN CERTIFICATE") == 2)
        ca = (await dc2.leader()).certificates.ca
        await eventually(lambda: (current := ca()) is not None and not current.next_key)
        await eventually(
            lambda: all(item.renewal.version == item.certificates.trust() for item in dc2.servers.values())
        )
        assert all(path.read_bytes() != old for path, old in old_certificates.items())
        await dc1.stop()
        await dc1.start()  # new connections in both directions
        await fed.wait_for_mesh()
        assert json.loads((await dc2.request("GET", "/v1/status/leader?dc=dc1")).body) == address_of(dc1)


async def test_a_call_waits_until_the_joining_datacenter_has_stored_the_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.multicluster.federation.link.NEW_LINK_GRACE_S", PATIENCE_S)
    write, may_store = LocalCluster.write, asyncio.Event()

    async def delayed_write(local: LocalCluster, link: Link, replaced: Link | None) -> bool:
        if local.config.datacenter == "dc2":
            await may_store.wait()
        return await write(local, link, replaced)

    monkeypatch.setattr(LocalCluster, "write", delayed_write)
    async with federation(tmp_path, datacenters=1) as fed:
        await fed.add("dc2", join="dc1").start()
        server = (await fed["dc1"].leader()).federation
        async with asyncio.timeout(PATIENCE_S):
            while True:
                if any(link["LastError"] for link in (await server.status(GetFederation()))["Links"]):
                    break
                await asyncio.sleep(0.01)
        asyncio.get_running_loop().call_soon(may_store.set)
        assert not (await server.connection("dc2")).closed
