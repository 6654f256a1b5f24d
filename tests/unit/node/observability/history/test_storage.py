"""The history's files: restarts, limits, damage, purges, and copies between servers."""

import errno
import random
import time

import pytest

from node.backend.protocol.history_rpcs import ListHistory, Selector
from node.errors import NodeError, Refused
from node.observability.history import streams
from node.observability.history.archive import DAY_S, Manifest
from node.observability.history.backfill import fill_gaps
from node.observability.history.clock import ExpiryClock
from node.observability.history.listing import list_history
from node.observability.history.purge import purge_command
from node.security.ca.key_ring import split_keys
from raftstate.model.rows.acl import Policy
from raftstate.model.rows.catalog import Check, Node
from raftstate.model.rows.kv import HISTORY_PURGE_KEY
from raftstate.model.values.operations import request_ids
from raftstate.state import commands as c
from tests.support.state.history import EVERYTHING, Recorded

SMALL = 64 * 1024


@pytest.fixture
def pair(tmp_path):
    """Two servers that have applied the same writes."""
    servers = Recorded(tmp_path / "1"), Recorded(tmp_path / "2")
    for server in servers:
        server.write(c.KVSet("password", b"hunter2"))
        server.write(c.KVSet("limit", b"10"))
    return servers


async def values(server):
    return [change.after and change.after["Value"] for change in await server.changes()]


def disk_full(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


async def gaps(server):
    return [gap.reason for gap in (await server.listing()).gaps]


async def test_a_crash_neither_loses_nor_repeats_a_write(tmp_path):
    for _ in range(2):
        server = Recorded(tmp_path)
        server.write(c.KVSet("a", b"saved"))
        await server.recorder.close()
        server.write(c.KVSet("a", b"replayed"))
        assert await values(server) == [b"saved", b"replayed"]
        assert await gaps(server) == []


async def test_the_files_are_private_and_survive_a_new_cluster_key(pair):
    server, _ = pair
    await server.recorder.close()
    server.ring.keys = split_keys(b"n" * 32)
    await server.listing()
    for path in server.directory.iterdir():
        assert b"hunter2" not in path.read_bytes()
        assert path.stat().st_mode & 0o077 == 0
    assert await values(Recorded(server.directory, b"n" * 32)) == [b"hunter2", b"10"]
    assert await values(Recorded(server.directory)) == []


@pytest.mark.parametrize(
    "noise",
    [
        lambda number: c.KVSet("app/counter", b"%d" % number),
        lambda number: c.KVSet(f"storage/{number}", b"x"),
        lambda number: c.RegisterCheck(Check("n1", "flaps", "flaps", ("passing", "critical")[number % 2])),
    ],
)
async def test_a_busy_writer_evicts_only_its_own_changes(tmp_path, noise):
    server = Recorded(tmp_path, bytes_max=SMALL)
    server.write(c.KVSet("app/limit", b"10"))
    server.write(c.CatalogRegister(Node("n1", "10.0.0.1"), checks=(Check("n1", "disk", "disk"),)))
    for number in range(600):
        server.write(noise(number))
    await server.recorder.use(lambda archive: archive.evict())
    assert len(await server.changes("key/app/limit", "check/n1/disk")) == 2
    assert "evicted" in (await gaps(server))[0]
    assert sum(path.stat().st_size for path in tmp_path.glob("*.segment")) <= SMALL / 2


def test_no_stream_below_its_share_is_evicted():
    rng = random.Random(1)
    for _ in range(200):
        sizes = {name: rng.randrange(30) for name in (streams.TREES, *"abcdefghijklm")}
        while name := streams.stream_to_evict(sizes, 260):
            assert sizes[name] > 10
            sizes[name] -= 1
        assert sum(sizes.values()) <= 260


async def test_old_changes_expire(pair):
    server, _ = pair
    for days, count in ((29, 2), (31, 0)):
        await server.recorder.use(lambda archive, days=days: archive.expire(time.time() + days * DAY_S))
        assert len(await values(server)) == count
    assert await gaps(server) == ["changes expire after 30 days"]


def test_expiry_believes_a_clock_that_has_jumped_only_after_a_day():
    now_s = time.time()
    ahead_s = now_s + 40 * DAY_S
    manifest = Manifest()
    assert ExpiryClock().now(manifest, now_s, 0) == now_s
    manifest.time_s = ahead_s  # as the leader, it has stamped a write
    assert ExpiryClock().now(manifest, ahead_s, 0) == now_s
    assert ExpiryClock().now(manifest, now_s + 60, 0) == now_s + 60
    clock = ExpiryClock()
    times = [clock.now(manifest, ahead_s + run_s, run_s) for run_s in (0, DAY_S - 1, DAY_S)]
    assert times == [now_s, now_s + DAY_S - 1, ahead_s + DAY_S]
    assert clock.now(manifest, now_s, DAY_S + 1) == now_s


async def test_a_purge_on_a_full_disk_is_repeated_and_keeps_the_rest(pair, monkeypatch):
    server, _ = pair
    await server.recorder.close()
    with monkeypatch.context() as patch:
        patch.setattr("node.observability.history.segments.SegmentFiles.append", disk_full)
        for key in ("password", "none"):
            server.write(purge_command(Selector((f"key/{key}",)), server.ring))
            with pytest.raises(NodeError, match="No space"):
                await server.listing()
    assert await values(server) == [None, b"10"]


async def test_a_partly_evicted_tree_is_not_undone(tmp_path, monkeypatch):
    monkeypatch.setattr("node.observability.history.capture.PART_KEYS_MAX", 10)
    server = Recorded(tmp_path, bytes_max=SMALL)
    for number in range(100):
        server.write(c.KVSet(f"a/{number}", bytes(500)))
    index = server.write(c.KVDeleteTree("a/"), next(request_ids("a" * 32, is_series=False)))
    (entry,) = (await list_history(server.recorder, EVERYTHING, ListHistory(operation="a" * 32))).entries
    assert not entry.can_undo
    with pytest.raises(Refused, match="only a part"):
        await server.undo(index)


@pytest.mark.parametrize("fault", ["snapshot", "damage", "full disk", "slow disk"])
async def test_a_gap_is_shown_until_another_server_fills_it(pair, monkeypatch, fault):
    server, other = pair
    await server.recorder.close()
    other.write(write := c.KVSet("limit", b"20"))

    with monkeypatch.context() as patch:
        if fault == "slow disk":
            patch.setattr("node.observability.write_queue.BYTES_MAX", 0)
        if fault == "snapshot":
            server.install_snapshot_of(other)
        else:
            server.write(write)
        if fault == "damage":
            next(server.directory.glob("*.segment")).write_bytes(b"garbage")
        if fault == "full disk":
            patch.setattr("node.observability.history.segments.SegmentFiles.append", disk_full)
            with pytest.raises(NodeError, match="No space"):
                await server.listing()
    assert len(await gaps(server)) == 1
    await fill_gaps(server.recorder, other.serve)
    assert (await values(server), await gaps(server)) == ([b"hunter2", b"10", b"20"], [])


async def test_a_snapshot_with_the_index_of_a_restored_backup_leaves_a_gap(pair):
    server, backup = pair
    server.install_snapshot_of(backup)
    server.store.index += 10
    index = server.write(c.KVSet("limit", b"20"))
    assert [gap.last_index for gap in (await server.listing()).gaps] == [index - 1]


@pytest.mark.parametrize("is_in_state", [True, False])
async def test_a_purge_reaches_a_server_that_catches_up_from_a_snapshot(pair, is_in_state):
    server, absent = pair
    await server.recorder.close()
    files = set(server.directory.glob("*.segment"))
    server.write(purge_command(Selector(("key/password",)), server.ring))
    assert await values(server) == [None, b"10"]
    assert not any(path.exists() for path in files)
    if not is_in_state:  # as after a restore
        server.write(c.KVDelete(HISTORY_PURGE_KEY))
    absent.install_snapshot_of(server)
    assert (b"hunter2" in await values(absent)) != is_in_state
    for _ in range(2):
        await fill_gaps(absent.recorder, server.serve)
    assert (await values(absent), await gaps(absent)) == ([None, b"10"], [])


async def test_a_copy_does_not_bring_back_what_is_purged_meanwhile(pair, tmp_path):
    other, _ = pair
    server = Recorded(tmp_path / "new")
    server.install_snapshot_of(other)

    async def serve(rpc):
        server.write(purge_command(Selector(), server.ring))
        return await other.serve(rpc)

    await fill_gaps(server.recorder, serve)
    assert await values(server) == []
    assert len(await gaps(server)) == 1


@pytest.mark.parametrize("purged", ["old", "new"])
async def test_a_purge_follows_a_renamed_policy(tmp_path, purged):
    server = Recorded(tmp_path)
    for id, name in (("id-1", "old"), ("id-1", "new"), ("id-2", "other")):
        server.write(c.UpsertPolicy(Policy(id, name, description="hunter2")))
    server.write(purge_command(Selector((f"policy/{purged}",)), server.ring))
    assert [change.name for change in await server.changes() if "hunter2" in repr(change)] == ["other"]
