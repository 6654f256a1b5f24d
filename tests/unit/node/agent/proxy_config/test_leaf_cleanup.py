"""Leaf certificates and their keys last as long as their instances, and survive a leader with a wrong clock."""

import asyncio
import datetime
import os
from pathlib import Path

import pytest
from cryptography import x509

from node.agent.proxy_config import leaf
from node.errors import Busy
from node.security.tls.pem_files import KeyPair
from raftstate.clock import utc_now
from raftstate.model.rows.certificates import Leaf
from raftstate.state import commands
from tests.support.api.http_api import Node
from tests.support.api.sidecar_cache import Servers, agent, servers
from tests.support.promises import eventually

__all__ = ["servers"]


def files(directory: Path) -> set[Path]:
    return set((directory / "agent" / "leaves").glob("*"))


async def deploy(node: Node, instance: str) -> leaf.LeafEntry:
    await node.put("/v1/agent/service/register", {"Name": "job", "ID": instance})
    entry = node.agent.leaves.entry("job", instance)
    await entry.wait(0, 10.0)
    return entry


async def rotate(servers: Servers) -> None:
    servers.ca.new_root()
    await servers.apply(commands.AddCARoot(servers.ca.root(), sealed_key=b"sealed"))


@pytest.fixture(autouse=True)
def _no_spread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leaf, "ROTATION_SPREAD_S", 0.0)


async def test_the_leaf_of_a_deregistered_instance_is_not_renewed(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers) as node:
        await deploy(node, "gone")
        await node.put("/v1/agent/service/deregister/gone")
        await rotate(servers)
        await eventually(lambda: node.agent.leaves.cached("job", "gone") is None)
        assert files(tmp_path), "a restarting sidecar also deregisters"
        assert servers.ca.signed == [("job", "gone")]


async def test_replaced_leaves_can_be_named_after_a_restart(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers) as node:
        await deploy(node, "other")
        entry = await deploy(node, "job-1")
        first = await entry.wait(0, 1.0)
        await rotate(servers)
        await eventually(lambda: entry.leaf and entry.leaf.serial_number != first.serial_number)
        second = await entry.wait(0, 1.0)
    async with agent(tmp_path, servers) as node:
        assert await node.agent.leaves.serials_of("job-1") == {
            first.serial_number: False,
            second.serial_number: False,
        }


async def test_only_the_keys_of_deregistered_instances_are_deleted(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers, cache_retention_s=0.1) as node:
        await deploy(node, "stays")
        await node.get("/v1/agent/connect/ca/leaf/native")
        kept = files(tmp_path)
        await deploy(node, "gone")
        await node.put("/v1/agent/service/deregister/gone")
        await eventually(lambda: files(tmp_path) == kept)


async def test_leftovers_are_deleted_after_a_start_but_only_with_a_leader(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers) as node:
        await node.get("/v1/agent/connect/ca/leaf/abandoned")
        os.utime(*files(tmp_path), (0, 0))
        await deploy(node, "gone")
        await node.put("/v1/agent/service/deregister/gone")
        unused = files(tmp_path)
        await deploy(node, "stays")
        saved = files(tmp_path)
    (tmp_path / "agent" / "leaves" / "interrupted.tmp").write_text("PRIVATE KEY")
    servers.stop()
    sweeps, contact = [], servers.contact
    servers.contact = lambda: sweeps.append(1) or contact()  # type: ignore[method-assign, func-returns-value]
    async with agent(tmp_path, servers, cache_retention_s=0.02):
        await eventually(lambda: len(sweeps) > 10 * leaf.SWEEPS)
        assert files(tmp_path) == saved
        servers.resume()
        await eventually(lambda: files(tmp_path) == saved - unused)


async def test_api_clients_cannot_use_up_the_leaves_of_sidecars(
    tmp_path: Path, servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leaf, "ENTRIES_MAX", 1)
    async with agent(tmp_path, servers) as node:
        await deploy(node, "first")
        await node.get("/v1/agent/connect/ca/leaf/native")
        with pytest.raises(Busy), node.agent.leaves.requested("another"):
            pass
        await deploy(node, "second")


@pytest.mark.parametrize("ahead_s", [7200.0, -7200.0])
async def test_a_valid_leaf_is_kept_while_the_leaders_clock_is_wrong(
    tmp_path: Path, servers: Servers, ahead_s: float
) -> None:
    async with agent(tmp_path, servers) as node:
        entry = await deploy(node, "job")
        valid, servers.ca.ahead_s = entry.leaf, ahead_s
        await rotate(servers)
        await eventually(lambda: entry.error or entry.leaf is not valid)
        assert entry.leaf is valid
        servers.ca.ahead_s = 0.0
        await eventually(lambda: entry.leaf is not valid)


async def deploy_native(node: Node, service: str) -> None:
    await node.put("/v1/agent/service/register", {"Name": service, "Connect": {"Native": True}})
    await node.get(f"/v1/agent/connect/ca/leaf/{service}")


@pytest.mark.parametrize("restarts", [False, True])
async def test_the_key_of_a_deregistered_service_is_deleted(tmp_path: Path, servers: Servers, restarts: bool) -> None:
    async with agent(tmp_path, servers, cache_retention_s=60.0 if restarts else 0.1) as node:
        await deploy_native(node, "stays")
        await node.get("/v1/agent/connect/ca/leaf/never-registered")
        kept = files(tmp_path)
        await deploy_native(node, "gone")
        await node.put("/v1/agent/service/deregister/gone")
        if not restarts:
            await eventually(lambda: files(tmp_path) == kept)
            assert node.agent.leaves.cached("gone") is None
            return
    async with agent(tmp_path, servers, cache_retention_s=0.1):
        await eventually(lambda: files(tmp_path) == kept)


async def test_a_watched_leaf_is_renewed_after_deregistration(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers, cache_retention_s=0.1) as node:
        for service in ("watched", "gone"):
            await deploy_native(node, service)
        first = await node.get("/v1/agent/connect/ca/leaf/watched")
        watch = asyncio.ensure_future(node.get(f"/v1/agent/connect/ca/leaf/watched?index={first['ModifyIndex']}"))
        for service in ("watched", "gone"):
            await node.put(f"/v1/agent/service/deregister/{service}")
        await eventually(lambda: len(files(tmp_path)) == 1)
        await rotate(servers)
        assert (await watch)["SerialNumber"] != first["SerialNumber"]
        await eventually(lambda: not files(tmp_path))


async def test_expired_leaves_can_be_named(tmp_path: Path, servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    """A connection that was opened with one may still be open."""
    async with agent(tmp_path, servers) as node:
        entry = await deploy(node, "job-1")
        first = await entry.wait(0, 1.0)
        await rotate(servers)
        await eventually(lambda: entry.leaf and entry.leaf.serial_number != first.serial_number)
    next_year = utc_now() + datetime.timedelta(days=365)
    async with agent(tmp_path, servers) as node:
        monkeypatch.setattr("node.agent.proxy_config.leaf.utc_now", lambda: next_year)
        assert (await node.agent.leaves.serials_of("job-1"))[first.serial_number] is True


async def test_a_leaf_without_a_file_can_be_named(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers) as node:
        current = await (await deploy(node, "job-1")).wait(0, 1.0)
        for file in await eventually(lambda: files(tmp_path)):
            file.unlink()
        assert await node.agent.leaves.serials_of("job-1") == {current.serial_number: False}


def test_a_leaf_with_a_damaged_time_does_not_count_as_expired() -> None:
    assert not leaf._has_passed("2O27-01-01T00:00:00Z")


async def test_a_saved_leaf_with_a_flipped_bit_is_not_used(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers) as node:
        intact = (await deploy(node, "job-1")).leaf
        (path,) = files(tmp_path)
        data = path.read_bytes()
        leaves = node.agent.leaves
        assert leaves._load(("job", "job-1")) == intact
        for position in range(0, len(data), 3):
            path.write_bytes(data[:position] + bytes([data[position] ^ 1 << position % 8]) + data[position + 1 :])
            if (loaded := leaves._load(("job", "job-1"))) is not None and leaves._is_current(loaded):
                assert meaning_of(loaded) == meaning_of(intact), data[position - 30 : position + 1]


def meaning_of(saved: Leaf) -> tuple[object, ...]:
    """Omits the indexes, which are arbitrary."""
    assert KeyPair(saved.cert_pem.encode(), saved.private_key_pem.encode()).problem() is None
    chain = x509.load_pem_x509_certificates(saved.cert_pem.encode())
    names = (saved.serial_number, saved.service, saved.service_uri, saved.valid_after, saved.valid_before)
    return [item.tbs_certificate_bytes for item in chain], saved.private_key_pem, names
