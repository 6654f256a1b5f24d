"""What a reload lists as needing a restart, besides the values of the settings."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import pytest

from node.config.consul.agent import ConsulAgent
from node.config.declarations import SETTINGS
from node.config.file import parse_config
from node.config.restarts import consul_keys, differences, named_files
from node.config.settings import LIVE_FILE, RELOADS
from tests.support.consul.agent_files import agent_of
from tests.support.trust.shared_secret import KEYS

SERVER = {
    "server": True, "bootstrap_expect": 3, "data_dir": "data", "encrypt": KEYS[0],
    "ca_file": "ca.pem", "cert_file": "a.pem", "key_file": "a.key",
}  # fmt: skip


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        ({}, []),
        ({"encrypt": KEYS[1]}, ["encrypt"]),
        ({"data_dir": "other"}, ["data_dir"]),
        ({"node_name": "other"}, ["node_name"]),
        ({"node_id": "5a0e7f1c-3d2b-4c8e-9f61-7b4a2d9c0e13"}, ["node_id"]),
        ({"bootstrap_expect": 5}, ["bootstrap_expect"]),
        ({"ports": {"serf_lan": -1}}, ["ports.serf_lan"]),
        ({"pid_file": "pid"}, ["pid_file"]),
        ({"auto_reload_config": True}, ["auto_reload_config"]),
        ({"auto_encrypt": {"allow_tls": True}}, ["auto_encrypt"]),
        ({"autopilot": {"min_quorum": 3}}, ["autopilot"]),
        ({"verify_incoming_rpc": True}, ["tls.internal_rpc.verify_incoming"]),
        ({"verify_server_hostname": True}, ["tls.internal_rpc.verify_server_hostname"]),
        ({"ca_file": "other.pem"}, ["tls.internal_rpc.ca_file"]),
        ({"log_level": "debug", "service": {"name": "web"}, "disable_update_check": True}, []),
    ],
)
def test_a_consul_key_without_a_setting_is_listed_by_its_name(edit: dict[str, Any], expected: list[str]) -> None:
    before, after = (consul_keys(agent_of(config), ConsulAgent) for config in (SERVER, SERVER | edit))
    assert differences(before, after) == differences(after, before) == expected


@dataclass
class Future:
    """Fields that someone adds later."""

    flag: bool = False
    files: tuple[str, ...] = ()
    reread: Annotated[str, LIVE_FILE] = ""
    applied: Annotated[int, RELOADS] = 0


def test_a_new_field_and_its_files_need_a_restart_unless_they_are_marked(tmp_path: Path) -> None:
    (file := tmp_path / "file").write_text("old")
    os.mkfifo(pipe := tmp_path / "pipe")
    paths: dict[str, Any] = {"files": (str(pipe), str(tmp_path)), "reread": str(file)}
    before = consul_keys(Future(**paths), Future)
    assert differences(before, consul_keys(Future(**paths, flag=True, applied=1), Future)) == ["flag"]
    file.write_text("new")
    assert differences(before, consul_keys(Future(**paths), Future)) == ["files"]


def test_a_settings_file_is_listed_if_its_contents_have_changed_and_nothing_reads_them_again(tmp_path: Path) -> None:
    text = """
        [federation]
        key_file = "file"
        [consul_fallback]
        address = "https://consul.example"
        ca_file = "file"
        [log]
        file = "file"
        [nodes.s]
        role = "server"
        https_port = 8501
        https_client_ca_file = "file"
        acme_dns_hook = "file"
    """
    config = parse_config(text, tmp_path / "cluster.toml")
    (file := tmp_path / "file").write_text("old")
    before = named_files(config, config.node("s"))
    file.write_text("old")
    assert not differences(before, named_files(config, config.node("s")))
    for change in (lambda: file.write_text("new"), file.unlink):
        change()
        changed = differences(before, named_files(config, config.node("s")))
        assert changed == ["consul_fallback.ca_file", "federation.key_file"]


def test_only_the_nodes_own_directories_are_left_out_by_their_type() -> None:
    directories = {key for key, declared in SETTINGS.items() if declared.type is Path}
    assert directories == {"cluster.data_dir", "cluster.tls_dir", "node.data_dir"}
