"""A server publishes the changes in its configuration."""

import asyncio
import errno
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from node.backend.interface import QueryResult
from node.backend.protocol.access_settings import AccessDefaults
from node.host import files
from node.host.directory import StateDirectory
from node.processes.startup.cluster_settings import SettingsFollower
from node.processes.startup.installation import ClusterFile
from raftstate.model.rows.cluster_settings import ClusterSettings
from tests.support.promises import eventually

POLICY = "cluster.default_intention_policy"
SERVER = '[nodes.s]\nrole = "server"\nadvertise_address = "192.0.2.1"\n'


class Cluster:
    """Stores settings. Unless it `responds`, the server never learns that a write has succeeded."""

    def __init__(self) -> None:
        self.rows = {}
        self.responds = True
        self.written = []

    async def query(self, name, params) -> QueryResult:
        return QueryResult(1, True, 0, ClusterSettings(rows=tuple(self.rows.values()), is_adopted=True))

    async def apply(self, command):
        self.rows[command.setting.name] = command.setting
        self.written.append(command.setting.field_value)
        if not self.responds:
            await asyncio.Future()
        return Mock()


def configured(directory: Path, policy: str) -> ClusterFile:
    file = directory / "cluster.toml"
    file.write_text(f'[cluster]\ndefault_intention_policy = "{policy}"\n{SERVER}')
    return ClusterFile(file, "s")


async def run_server(directory: Path, cluster: Cluster, policy: str, is_done) -> None:
    installation = configured(directory, policy)
    local = installation.local
    local.node.data_dir.mkdir(parents=True, exist_ok=True)
    saved = StateDirectory(local.node.data_dir).offered_settings
    running = asyncio.create_task(SettingsFollower(local.cluster, local.node, installation).run(cluster, Mock()))
    try:
        await eventually(lambda: saved.exists() and is_done(saved.read_text()))
    finally:
        running.cancel()
        await asyncio.wait([running])


@pytest.mark.parametrize("responds", [True, False], ids=["finished", "interrupted"])
async def test_a_change_can_be_taken_back(tmp_path: Path, responds: bool) -> None:
    cluster = Cluster()
    await run_server(tmp_path, cluster, "deny", lambda saved: True)
    cluster.responds = responds
    await run_server(
        tmp_path, cluster, "allow", lambda saved: f'"{POLICY}":"allow"' in saved if responds else cluster.rows
    )
    assert cluster.rows[POLICY].field_value == "allow"
    cluster.responds = True
    await run_server(tmp_path, cluster, "deny", lambda saved: f'"{POLICY}":"deny"' in saved)
    assert cluster.rows[POLICY].field_value == "deny"


async def test_a_full_disk_does_not_hold_up_a_denial(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Cluster()
    await run_server(tmp_path, cluster, "deny", lambda saved: True)
    await run_server(tmp_path, cluster, "allow", lambda saved: f'"{POLICY}":"allow"' in saved)
    full = files.Unwritable(tmp_path, OSError(errno.ENOSPC, "No space left on device"))
    monkeypatch.setattr(files, "write_private", Mock(side_effect=full))
    await run_server(tmp_path, cluster, "deny", lambda saved: cluster.rows[POLICY].field_value == "deny")
    assert "use lictor settings set to take a change back" in caplog.text


async def test_a_reload_takes_back_a_change_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    await run_server(tmp_path, cluster, "deny", lambda saved: True)
    full = files.Unwritable(tmp_path, OSError(errno.ENOSPC, "No space left on device"))
    await run_server(tmp_path, cluster, "allow", lambda saved: f'"{POLICY}":"allow"' in saved)
    await run_server(tmp_path, cluster, "deny", lambda saved: f'"{POLICY}":"deny"' in saved)
    monkeypatch.setattr(files, "write_private", Mock(side_effect=full))
    cluster.written.clear()
    installation = configured(tmp_path, "allow")
    follower = SettingsFollower(installation.local.cluster, installation.local.node, installation)
    running = asyncio.create_task(follower.run(cluster, Mock()))
    try:
        await eventually(lambda: cluster.rows[POLICY].field_value == "allow")

        # Heartbeats repeat the saving, but not the change, which would undo a later one of an operator.
        attempts = files.write_private.call_count

        def has_retried() -> bool:
            follower.announce(follower.settings.version)
            return files.write_private.call_count > attempts + 10

        await eventually(has_retried)

        installation.local = configured(tmp_path, "deny").local
        follower.reload(installation.local)
        follower.announce(follower.settings.version)
        await eventually(lambda: cluster.rows[POLICY].field_value == "deny")
        assert cluster.written == ["allow", "deny"]
    finally:
        running.cancel()
        await asyncio.wait([running])


@asynccontextmanager
async def following(installation: ClusterFile, cluster: Cluster):
    """Yield a running follower, once it has saved its own settings."""
    local = installation.local
    local.node.data_dir.mkdir(parents=True, exist_ok=True)
    follower = SettingsFollower(local.cluster, local.node, installation)
    running = asyncio.create_task(follower.run(cluster, Mock()))
    try:
        await eventually(lambda: not local.node.is_server or follower._saved_offered)
        yield follower
    finally:
        running.cancel()
        await asyncio.wait([running])


async def test_a_heartbeat_wakes_a_server_only_if_it_has_work(tmp_path: Path) -> None:
    cluster = Cluster()
    installation = configured(tmp_path, "allow")
    async with following(installation, cluster) as follower:
        follower.announce(follower.settings.version)
        assert not follower._wake.is_set()

        installation.local = configured(tmp_path, "deny").local
        follower.reload(installation.local)
        follower.announce(follower.settings.version)
        await eventually(lambda: follower._saved_offered[POLICY] == "deny")
        assert cluster.written == ["deny"]

        cluster.rows[POLICY] = msgspec.structs.replace(cluster.rows[POLICY], field_value="allow", modify_index=9)
        follower.announce("newer")
        await eventually(lambda: follower.settings.rows[0].field_value == "allow")


async def test_a_client_agent_keeps_its_servers_access_settings_through_a_restart(tmp_path: Path) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(f'{SERVER}[nodes.c]\nrole = "client"\nadvertise_address = "192.0.2.2"\n')
    strict = AccessDefaults(True, "deny", "deny")
    installation = ClusterFile(file, "c")
    async with following(installation, Cluster()) as follower:
        follower.follow_access(strict)
        await eventually(StateDirectory(installation.local.node.data_dir).servers_access.exists)
    restarted = ClusterFile(file, "c")
    async with following(restarted, Cluster()):
        assert restarted.servers_access == strict
