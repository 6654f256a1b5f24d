"""Who may start again without a command, and when the command has an effect."""

from pathlib import Path

import pytest

from node.config.file import load_config
from node.errors import Refused
from node.host.directory import Author
from node.server.membership import new_cluster
from node.server.membership.new_cluster import Permission, allow_new_cluster, is_local_cluster


def config_of(directory: Path, first_line: str = "", address: str = "127.0.0.1"):
    file = directory / "cluster.toml"
    file.write_text(f'{first_line}\n[nodes.s]\nrole = "server"\nbind_address = "{address}"\n')
    return load_config(file)


@pytest.mark.parametrize("author", Author)
@pytest.mark.parametrize("address", ["127.0.0.1", "192.0.2.1"])
def test_only_a_file_of_its_own_on_loopback_makes_a_local_cluster(tmp_path: Path, author: Author, address: str):
    is_local = author is Author.OPERATOR and address == "127.0.0.1"
    assert is_local_cluster(config_of(tmp_path, author, address)) == is_local


def test_the_command_leaves_no_permission_for_a_later_boot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(new_cluster, "RESPONSE_S", 0.0)
    node = config_of(tmp_path).node("s")
    node.data_dir.mkdir(parents=True)
    with pytest.raises(Refused, match="is not waiting for this command"):
        allow_new_cluster(node)
    permission = Permission(node.data_dir)
    assert not permission.ask()
    with pytest.raises(Refused, match="has not responded"):
        allow_new_cluster(node)
    assert not permission.ask()
