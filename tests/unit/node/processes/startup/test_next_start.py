"""A running agent notices the changes that would stop its next start."""

import shutil

import pytest

from node.config.state_ownership import open_data_dir
from node.processes.startup.installation import ClusterFile
from node.processes.startup.next_start import next_start_error
from node.processes.startup.raft_files import RaftFiles
from node.security.tls.certificates import create_first_pki
from raftstate.storage.disk import RealDisk
from raftstate.storage.high_water_mark import HighWaterMark, Position

TEXT = '[cluster]\ndata_dir = "data"\ntls_dir = "tls"\n[nodes.a]\nrole = "server"\n'


def edit(old, new):
    return lambda root: (root / "cluster.toml").write_text(TEXT.replace(old, new))


@pytest.mark.parametrize(
    ("damage", "words"),
    [
        (edit('"server"', "tru"), "cluster.toml"),
        (edit('"data"', '"other"'), "data_dir has changed"),
        (edit("[nodes", 'datacenter = "dc2"\n[nodes'), "datacenter has changed"),
        (edit("role", 'bind_address = "192.0.2.1"\nadvertise_address = "192.0.2.1"\nrole'), "192.0.2.1:8300"),
        (lambda root: (root / "cluster.toml").unlink(), "cluster.toml"),
        (lambda root: (root / "tls/a-key.pem").chmod(0o644), "chmod 600"),
        (lambda root: (root / "tls/a.pem").write_text(""), "a.pem"),
        (lambda root: (root / "tls/cluster.key").unlink(), "cluster.key"),
        (lambda root: shutil.rmtree(root / "data"), "deleted, moved or unmounted"),
    ],
)
def test_a_breaking_change_is_named(tmp_path, damage, words):
    (tmp_path / "cluster.toml").write_text(TEXT)
    installation = ClusterFile(tmp_path / "cluster.toml", "a")
    config, node = installation.local.cluster, installation.local.node
    create_first_pki(config)
    open_data_dir(config, node).close()
    assert next_start_error(installation, config, node) == ""
    damage(tmp_path)
    assert words in next_start_error(installation, config, node)


def replace_with_copy(raft):
    shutil.copytree(raft.rename(raft.with_name("moved")), raft)


@pytest.mark.parametrize(
    "damage",
    [
        shutil.rmtree,
        replace_with_copy,
        lambda raft: (raft / "journal/1.journal").unlink(),
        lambda raft: (raft / "snapshots/1.snapshot").unlink(),
    ],
)
def test_raft_files_that_vanish_under_a_server_are_noticed(tmp_path, damage):
    raft = tmp_path / "raft"
    for name in ("journal", "snapshots"):
        (raft / name).mkdir(parents=True)
    files = RaftFiles(raft)
    assert files.loss() == "", "a new server has written nothing"
    (raft / "journal/1.journal").touch()
    (raft / "snapshots/1.snapshot").touch()
    mark = HighWaterMark(RealDisk(), str(raft / "high-water-mark"))
    mark.open(Position(1, 100))
    mark.close()
    assert files.loss() == ""
    damage(raft)
    assert "has been deleted" in files.loss()
