"""Before an idle server's snapshot replaces the log, its history and audit log have every write on disk."""

import asyncio
import errno
import json
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from node.config.settings import AuditLogSettings
from node.observability.audit_log.chain import Chain
from node.observability.history.archive import Archive
from node.server.node import ServerNode
from raftstate.replica import snapshots
from raftstate.state.commands import KVSet
from tests.support.nodes.cluster import make_config
from tests.support.nodes.in_process import leader_among, start_member
from tests.support.promises import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("owner", "step"), [(Archive, "save"), (Chain, "append")])
async def test_both_are_saved_or_the_snapshot_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, step: str
) -> None:
    config = replace(make_config(tmp_path, 1, 0), audit_log=AuditLogSettings(enabled=True))
    (node,) = config.servers()
    server = await start_member(config, node.name)
    assert isinstance(server, ServerNode)
    try:
        await leader_among(lambda: [server])
        save = server.replica._snapshot_manager.save_observed
        applied = await server.backend.apply(KVSet("a", b"1"))
        await save()
        for file in ("history/manifest.json", "audit-log-writes"):
            assert json.loads((node.data_dir / "raft" / file).read_text())["index"] >= applied.index
        monkeypatch.setattr(owner, step, Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
        await server.backend.apply(KVSet("b", b"1"))
        with pytest.raises(OSError, match="No space left"):
            await save()
    finally:
        await server.stop()


async def test_a_follower_keeps_its_log_while_another_server_is_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may lead when that server returns, whose audit log would have a gap after a snapshot."""
    monkeypatch.setattr(snapshots.SnapshotManager, "_is_idle", lambda _: True)
    config = make_config(tmp_path, 3, 0)
    members = await asyncio.gather(*(start_member(config, node.name) for node in config.servers()))
    servers = [member for member in members if isinstance(member, ServerNode)]
    try:
        leader = await leader_among(lambda: servers)
        await leader.backend.apply(KVSet("a", b"1"))
        follower, absent = (server for server in servers if server is not leader)
        manager = follower.replica._snapshot_manager

        def wants_snapshot() -> bool:
            with patch.object(manager, "_entries", 0):
                return manager._wants_idle_snapshot(follower.replica._running_core())

        await eventually(wants_snapshot)
        servers.remove(absent)
        await absent.stop()
        await eventually(lambda: not wants_snapshot())
    finally:
        await asyncio.gather(*(server.stop() for server in servers))
