"""Cluster backups: saved and restored through any node, and rejected by the wrong cluster."""

import asyncio
import shutil
from pathlib import Path

import pytest

from cli.main import main
from cli.terminal.input.snapshot_files import read_snapshot
from node.backend.interface import Backend
from node.errors import Refused
from raftstate.state.certificate_authority import active_root, trust_domain_of
from raftstate.state.commands import (
    KVSet,
)
from tests.support.nodes.cluster import cluster
from tests.support.nodes.cluster_steps import backends, pieces_of
from tests.support.nodes.federation import federation
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.slow


async def saved_of(directory: Path, key: str) -> bytes:
    """A backup of a cluster that was made and is gone; its certificates and its cluster key stay."""
    async with cluster(directory, servers=1) as other:
        server = other.servers["server-1"]
        (await server.backend.apply(KVSet(key, b"1"))).unwrap()
        await eventually(lambda: active_root(server.replica.machine.store) is not None)
        saved = b"".join([piece async for piece in server.backend.snapshot_save()])
    shutil.rmtree(server.node.data_dir)
    return saved


async def keys_of(backend: Backend) -> list[str]:
    keys: list[str] = (await backend.query("kv.keys", {"prefix": ""}, mode="consistent")).value
    return keys


async def test_a_backup_of_another_cluster_is_rejected_unless_forced(tmp_path: Path) -> None:
    saved = await saved_of(tmp_path, "theirs")
    async with cluster(tmp_path, clients=1) as running:
        follower = await running.follower()
        store = lambda: follower.replica.machine.store  # noqa: E731 - a restore puts another in its place
        await eventually(lambda: active_root(store()) is not None)
        ours = trust_domain_of(store())
        client = running.clients["client-1"].backend
        (await client.apply(KVSet("ours", b"1"))).unwrap()
        for restorer in (client, follower.backend):
            with pytest.raises(Refused, match=f"another cluster: .*this cluster's is {ours}.*-foreign") as refused:
                await restorer.snapshot_restore(pieces_of(saved))
            assert refused.value.http_status == 409
            assert await keys_of(client) == ["ours"]
        await client.snapshot_restore(pieces_of(saved), foreign=True)
        assert await keys_of(client) == ["theirs"]
        await eventually(lambda: trust_domain_of(store()) != ours)


async def test_a_backup_with_an_unusable_ca_key_is_always_rejected(tmp_path: Path) -> None:
    saved = await saved_of(tmp_path / "theirs", "theirs")
    async with cluster(tmp_path / "ours", clients=1) as running:
        client = running.clients["client-1"].backend
        (await client.apply(KVSet("ours", b"1"))).unwrap()
        with pytest.raises(Refused, match=r"this server's cluster key: copy cluster\.key") as refused:
            await client.snapshot_restore(pieces_of(saved), foreign=True)
        assert refused.value.http_status == 409
        assert await keys_of(client) == ["ours"]


async def test_a_backup_is_saved_and_restored_through_any_node(tmp_path: Path) -> None:
    async with cluster(tmp_path, clients=1) as running:
        follower = await running.follower()
        client = running.clients["client-1"].backend
        for number in range(20):
            (await client.apply(KVSet(f"k/{number}", b"x" * 100_000))).unwrap()
        for saver, restorer in ((client, follower.backend), (follower.backend, client)):
            for _ in range(3):  # asked again and again, it is followed
                await client.query("kv.keys", {"prefix": ""}, mode="stale")
            assert len(client.cache) == 1
            saved = b"".join([piece async for piece in saver.snapshot_save()])
            assert len(saved) > 2_000_000
            (await client.apply(KVSet("k/0", b"changed"))).unwrap()
            (await client.apply(KVSet("new", b"1"))).unwrap()
            await restorer.snapshot_restore(pieces_of(saved))
            for reader in backends(running):
                keys = (await reader.query("kv.keys", {"prefix": ""}, mode="consistent")).value
                assert len(keys) == 20
                first = await reader.query("kv.get", {"key": "k/0"})
                assert first.value["Value"] == b"x" * 100_000
            async with asyncio.timeout(PATIENCE_S):
                while len((await client.query("kv.keys", {"prefix": ""}, mode="stale")).value) != 20:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            with pytest.raises(Refused, match="damaged"):
                await restorer.snapshot_restore(pieces_of(saved[:-100] + bytes(100)))
        (await client.apply(KVSet("after", b"1"))).unwrap()


async def test_a_stale_backup_needs_no_quorum(tmp_path: Path) -> None:
    async with federation(tmp_path, datacenters=0) as fed:
        datacenter = fed.add("dc1", servers=2, clients=1, acl=True)
        await datacenter.start()
        survivor = datacenter.servers["server-1"].replica
        await datacenter.put("/v1/kv/last-write", b"1")
        await eventually(lambda: "last-write" in survivor.machine.store.kv.rows)
        await datacenter.stop("server-2")
        await eventually(lambda: survivor.leader is None)

        for node in ("server-1", "client-1"):
            file = tmp_path / f"{node}.snap"
            flags = ["-http-addr", datacenter.config.node(node).http_endpoint, "-token", datacenter.token]
            assert await asyncio.to_thread(main, ["snapshot", "save", "-stale", *flags, str(file)]) == 0
            chunks: list[bytes] = []
            read_snapshot(file, chunks.append, None)
            assert b"last-write" in b"".join(chunks)
        assert (await datacenter.request("GET", "/v1/snapshot?stale", token="")).status == 403
