"""Determining which node's state a data directory holds."""

from pathlib import Path

import pytest

from node.config.file import load_config
from node.config.settings import ClusterConfig
from node.config.state_ownership import (
    WrongState,
    adopt_state,
    certified_name,
    load_config_of,
    open_data_dir,
    reject_foreign_data,
    store_certified_name,
)
from node.host.data_dir import DataDir, DataDirBusy

FILE = """
[cluster]
data_dir = "data"
[nodes.s1]
role = "server"
[nodes."s2.example"]
role = "server"
advertise_address = "10.0.0.2"
[nodes.web]
role = "client"
http_port = 8510
dns_port = 8610
"""


def state(directory: Path, name: str, *, server: bool = True) -> Path:
    """Make what a node keeps."""
    folder = directory / name
    (folder / "agent").mkdir(parents=True)
    (folder / "agent" / "node-id").write_text(name)
    (folder / "lock").touch()
    if server:
        (folder / "raft" / "journal").mkdir(parents=True)
    return folder


def node_id(directory: Path, name: str) -> str:
    return (directory / name / "agent" / "node-id").read_text()


def test_a_single_state_directory_is_adopted_whatever_its_name(tmp_path: Path) -> None:
    state(tmp_path, "old")
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "lock").touch()  # a start that failed
    adopt_state(tmp_path, "new", server=True)
    assert node_id(tmp_path, "new") == "old"
    assert not (tmp_path / "old").exists()
    adopt_state(tmp_path, "newer", server=True)
    assert certified_name(tmp_path / "newer") == "old", "a server keeps its id in raft"


def test_no_state_is_guessed_when_there_are_several(tmp_path: Path) -> None:
    for name in ("one", "two"):
        state(tmp_path, name)
    with pytest.raises(WrongState, match="holds the state of one, two, but not of three"):
        adopt_state(tmp_path, "three", server=True)
    adopt_state(tmp_path, "two", server=True)
    adopt_state(tmp_path, "three", server=True, others=["two"])
    assert node_id(tmp_path, "three") == "one"


def test_state_of_a_running_node_or_another_role_is_not_adopted(tmp_path: Path) -> None:
    held = DataDir(state(tmp_path, "old"))
    held.open()
    adopt_state(tmp_path, "web", server=False)
    with pytest.raises(DataDirBusy, match="another process"):
        adopt_state(tmp_path, "new", server=True)
    held.close()
    assert node_id(tmp_path, "old") == "old"


def test_conflicting_files_are_left_in_place(tmp_path: Path) -> None:
    state(tmp_path, "old")
    (tmp_path / "new").mkdir()
    (tmp_path / "new" / "notes").touch()
    with pytest.raises(WrongState, match="cannot move the state of old to new: Directory not empty"):
        adopt_state(tmp_path, "new", server=True)
    assert node_id(tmp_path, "old") == "old"


@pytest.mark.parametrize("held", ["serf", "raft/raft.db", "raft/wal"])
def test_a_server_does_not_start_on_consul_data(tmp_path: Path, held: str) -> None:
    (tmp_path / held).mkdir(parents=True)
    with pytest.raises(WrongState, match="holds Consul data"):
        reject_foreign_data(tmp_path, "s1")


def test_a_server_does_not_start_beside_nodes_from_a_cluster_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "pictures").mkdir()
    reject_foreign_data(tmp_path, "s2")
    assert "which also contains: pictures" in caplog.text
    state(tmp_path, "s1")
    with pytest.raises(WrongState, match="holds the state of s1, which was configured by a cluster"):
        reject_foreign_data(tmp_path, "s2")


def read(directory: Path, name: str) -> ClusterConfig:
    file = directory / "cluster.toml"
    file.write_text(FILE)
    return load_config_of(file, name)


@pytest.mark.parametrize("section", ["s2.example", "web"])
def test_a_node_renamed_in_the_file_adopts_the_local_state(tmp_path: Path, section: str) -> None:
    state(tmp_path / "data", section, server=section != "web")
    for name in ("new", "newer", "newer"):  # renamed twice, then started again
        config = read(tmp_path, name)
        node = config.node(name)
        assert node.role == ("client" if section == "web" else "server")
        assert section not in config.nodes
        open_data_dir(config, node).close()
        assert node_id(tmp_path / "data", name) == section
        assert load_config(config.path, config.renamed) == config  # as a reload reads it


def test_no_name_is_guessed_when_several_nodes_have_state_here(tmp_path: Path) -> None:
    for name in ("s1", "web"):
        state(tmp_path / "data", name)
    assert not read(tmp_path, "new").renamed


def test_a_single_host_cluster_keeps_its_nodes_separate(tmp_path: Path) -> None:
    for name in ("s1", "web"):
        state(tmp_path / "data", name, server=name == "s1")
    config = read(tmp_path, "s2.example")
    open_data_dir(config, config.node("s2.example")).close()
    assert node_id(tmp_path / "data", "s1") == "s1"
    assert not (tmp_path / "data" / "s2.example" / "agent").exists()


def test_the_name_in_a_certificate_is_kept(tmp_path: Path) -> None:
    assert not certified_name(tmp_path)
    store_certified_name(tmp_path, "s1")
    assert certified_name(tmp_path) == "s1"
