"""Linked clusters that are rebuilt, restored, rolled back or copied."""

import asyncio
import shutil
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from node.server.membership.forced_recovery import force_members, parse_peers
from tests.support.datacenters.peers import addresses, register, resolve
from tests.support.datacenters.replication import SETTINGS, defaults, lictor, responds
from tests.support.gateways.mesh_gateways import Gateway
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.nodes.peering import clusters, export, peer, wait_for_state
from tests.support.promises import eventually

pytestmark = pytest.mark.slow


async def write_history(cluster: Datacenter) -> None:
    """Advance the log beyond the index that a rebuilt or restored cluster reaches in a test."""
    await asyncio.gather(*(cluster.put(f"/v1/kv/history/{number}", b"") for number in range(60)))


async def blocking(cluster: Datacenter, path: str, node: str) -> asyncio.Future[Any]:
    """Start a blocking query at the current index."""
    index = (await cluster.request("GET", f"{path}&stale", node=node)).headers["X-Consul-Index"]
    return asyncio.ensure_future(cluster.get(f"{path}&index={index}", node=node))


async def test_a_rebuilt_peer_replaces_the_data_of_the_old_one(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={"clients": 1}, eu={}, rebuilt={}) as made:
        us, eu, rebuilt = made["us"], made["eu"], made["rebuilt"]
        await write_history(eu)
        for cluster, address in ((eu, "192.0.2.1"), (rebuilt, "192.0.2.2")):
            await register(cluster, "api", address)
            await export(cluster, us=["api"])
        await peer(us, eu, "us", "eu")
        assert await resolve(us, "api.service.eu.peer.consul") == ["192.0.2.1"]
        waiting = [await blocking(us, "/v1/health/service/api?peer=eu", node) for node in us.nodes]
        await eu.stop()
        await peer(us, rebuilt, "us", "eu")
        assert [row["Node"]["Address"] for (row,) in await asyncio.gather(*waiting)] == ["192.0.2.2"] * 2
        assert await addresses(us, "api", "eu", node="client-1") == ["192.0.2.2"]
        assert await resolve(us, "api.service.eu.peer.consul") == ["192.0.2.2"]

        async def trusted() -> list[str]:
            return [row["TrustDomain"] for row in (await us.backend().query("connect.linked_trust")).value]

        await eventually(trusted, equals=[(await rebuilt.get("/v1/connect/ca/roots"))["TrustDomain"]])


async def test_a_datacenter_whose_disks_were_rolled_back_is_followed(tmp_path: Path) -> None:
    async with federation(tmp_path, clients=1) as fed:
        dc1, dc2 = fed["dc1"], fed["dc2"]
        disk, old_disk = dc2.config.node("server-1").data_dir, tmp_path / "old-disk"
        await register(dc2, "api", "192.0.2.1")
        await dc2.stop()
        shutil.copytree(disk, old_disk)
        await dc2.start("server-1")
        await write_history(dc2)
        await register(dc2, "api", "192.0.2.2")
        await dc1.wait_for_links({"dc2": "up"})
        await eventually(partial(resolve, dc1, "api.service.dc2.consul"), equals=["192.0.2.2"])
        waiting = [await blocking(dc1, "/v1/health/service/api?dc=dc2", node) for node in dc1.nodes]
        await dc2.stop()
        shutil.rmtree(disk)
        old_disk.rename(disk)
        await dc2.start("server-1")
        assert [row["Node"]["Address"] for (row,) in await asyncio.gather(*waiting)] == ["192.0.2.1"] * 2
        assert await resolve(dc1, "api.service.dc2.consul") == ["192.0.2.1"]


async def test_a_peer_that_recovered_from_a_lost_quorum_is_followed(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={}, eu={}) as made:
        us, eu = made["us"], made["eu"]
        await export(eu, us=["api"])
        await peer(us, eu, "us", "eu")
        await eu.stop()
        force_members(eu.config, eu.config.node("server-1"), parse_peers("server-1", eu.config))
        await eu.start()
        await register(eu, "api", "192.0.2.2")
        await eventually(partial(addresses, us, "api", "eu"), equals=["192.0.2.2"])


async def restore_on_new_servers(made: Federation, original: Datacenter, backup: bytes, **options: Any) -> Datacenter:
    """Start a cluster with the keys of ``original``, and restore a backup in which ``api`` is then 192.0.2.2."""
    restored = made.add("copy", name=original.name, **options)
    for name in ("cluster.key", "ca.pem", "ca-key.pem"):
        shutil.copy(original.config.tls_dir / name, restored.config.tls_dir)
    for path in restored.config.tls_dir.glob("server-*"):
        shutil.copy(original.config.tls_dir / path.name, path)
    await restored.start()
    await restored.put("/v1/snapshot?foreign", backup)
    await register(restored, "api", "192.0.2.2")
    return restored


async def causes(cluster: Datacenter, node: str = "server-1") -> list[str]:
    rows = (await cluster.get("/v1/mesh/status?fresh", node=node))["Troubles"]
    return sorted(row["Cause"] for row in rows if row["Cause"].startswith("peering-"))


async def test_a_peer_keeps_to_a_recovered_cluster_until_the_replaced_one_is_chosen(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={}, eu={"servers": 3}) as made, AsyncExitStack() as stack:
        us, eu = made["us"], made["eu"]
        # Through a gateway, the original and the copy may reach different servers.
        await eu.put("/v1/config", {"Kind": "mesh", "Peering": {"PeerThroughMeshGateways": True}})
        await Gateway(stack, eu).start()
        seen = partial(addresses, eu, "api", "us")
        await register(us, "api", "192.0.2.1")
        await export(us, eu=["api"])
        await peer(us, eu, "us", "eu")
        backup = (await us.request("GET", "/v1/snapshot")).body

        # A recovery needs no step, and the servers that it has replaced count as a copy.
        await us.stop()
        recovered = await restore_on_new_servers(made, us, backup)
        await eventually(seen, equals=["192.0.2.2"])
        await us.start()
        await eventually(partial(causes, eu), equals=["peering-copy"])
        await eventually(partial(causes, us), equals=["peering-is-copy"])
        assert await seen() == ["192.0.2.2"]
        assert "establish the peering in the copy" in await lictor(eu, "peering read -name us")

        # The choice outlasts this cluster's restart, and an outage of the recovered one.
        await asyncio.gather(recovered.stop(), eu.stop())
        await eu.start()
        await eventually(partial(causes, eu), equals=["peering-copy", "peering-down"])
        assert "No path to peer" in await seen()
        await recovered.start()
        await eventually(seen, equals=["192.0.2.2"])

        await peer(us, eu, "us", "eu")
        await eventually(seen, equals=["192.0.2.1"])
        await eventually(partial(causes, recovered), equals=["peering-is-copy"])

        # Cleaning up a cluster that is not followed does not end the peering.
        await recovered.request("DELETE", "/v1/peering/eu")
        await register(us, "api", "192.0.2.3")
        await eventually(seen, equals=["192.0.2.3"])
        await eventually(partial(causes, eu), equals=[])
        await wait_for_state(eu, "us", "ACTIVE")


async def test_a_dialer_finds_the_original_behind_a_shared_address(tmp_path: Path) -> None:
    async with clusters(tmp_path, us={}, eu={}) as made:
        us, eu = made["us"], made["eu"]
        seen, backends = partial(addresses, eu, "api", "us"), [us]

        async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(OSError):
                while data := await reader.read(65536):
                    writer.write(data)

        async def balance(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            port = (backends.pop(0) if len(backends) > 1 else backends[0]).config.node("server-1").rpc_port
            with closing(writer), suppress(OSError):
                from_server, to_server = await asyncio.open_connection("127.0.0.1", port)
                await asyncio.gather(pipe(reader, to_server), pipe(from_server, writer))

        async with await asyncio.start_server(balance, "127.0.0.1", 0) as balancer:
            shared = {"ServerExternalAddresses": [f"127.0.0.1:{balancer.sockets[0].getsockname()[1]}"]}
            await register(us, "api", "192.0.2.1")
            await export(us, eu=["api"])
            await peer(eu, us, "eu", "us", **shared)
            copy = await restore_on_new_servers(made, us, (await us.request("GET", "/v1/snapshot")).body)
            await eu.stop()
            backends[:] = [copy, copy, us, copy, copy, us, us]
            await eu.start()
            await eventually(seen, equals=["192.0.2.1"])
            await wait_for_state(us, "eu", "ACTIVE")
            assert backends == [us]

            backends[:] = [copy]
            await peer(eu, copy, "eu", "us", **shared)
            await eventually(seen, equals=["192.0.2.2"])
            await eu.stop()


@pytest.mark.parametrize(("name", "other"), [("dc1", "dc2"), ("dc2", "dc1")], ids=["primary", "secondary"])
async def test_a_copy_of_a_datacenter_cannot_take_its_place(tmp_path: Path, name: str, other: str) -> None:
    async with federation(tmp_path, settings=SETTINGS) as fed:
        original = fed[name]
        await register(original, "api", "192.0.2.1")
        backup = (await original.request("GET", "/v1/snapshot")).body
        copy = await restore_on_new_servers(fed, original, backup, settings=SETTINGS[name], join=other)
        await original.stop()
        joined = await copy.request("PUT", f"/v1/agent/join/{fed[other].config.servers()[0].rpc_endpoint}?wan")
        assert "two different clusters are named" in joined.text
        await original.start()
        await eventually(partial(resolve, fed[other], f"api.service.{name}.consul"), equals=["192.0.2.1"])
        await fed["dc1"].put("/v1/config", defaults("later"))
        await responds(fed["dc2"], "/v1/config/service-defaults/later", 200)
        assert await copy.get("/v1/catalog/datacenters") == [name]
