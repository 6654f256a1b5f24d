"""What an agent with a Consul configuration keeps of its generated files."""

import os
from pathlib import Path

import pytest

from node.processes.startup.consul_directory import GeneratedFiles
from node.processes.startup.consul_start import ConsulStart
from tests.support.consul.agent_files import agent_of


def test_a_setting_that_was_removed_from_the_configuration_is_not_inherited(tmp_path: Path) -> None:
    received = '[cluster]\nacl_key_list_policy = true\npeering_enabled = false\nprimary_datacenter = "dc2"\n'
    (tmp_path / "servers.toml").write_text(received)
    agent = agent_of({}, dev=True)
    config = ConsulStart(agent, tmp_path).write(agent)
    assert (config.acl_key_list_policy, config.peering_enabled, config.primary_datacenter) == (False, True, "dc2")


GENERATED = ("tls/ca-key.pem", "tls/cluster.key", "tls/join.key", "tls/n1-key.pem", "tls/n1-https-key.pem", "token")


def mode_after_start(directory: Path, name: str, mode: int) -> int:
    file = directory / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch()
    file.chmod(mode)
    GeneratedFiles(directory).make_keys_private("n1")
    return file.stat().st_mode & 0o777


@pytest.mark.parametrize("name", [*GENERATED, "data/n1/agent/leaves/web.json"])
def test_a_generated_key_loses_the_access_of_the_agents_group(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    assert mode_after_start(tmp_path, name, 0o660) == 0o600
    assert f"could read {tmp_path / name} (mode 0660)" in caplog.text


@pytest.mark.parametrize(
    ("name", "mode"), [("tls/cluster.key", 0o640), ("tls/cluster.key", 0o664), ("tls/operators-key.pem", 0o660)]
)
def test_other_modes_and_other_files_are_not_changed(tmp_path: Path, name: str, mode: int) -> None:
    assert mode_after_start(tmp_path, name, mode) == mode


@pytest.mark.parametrize("identity", ["geteuid", "getegid"])
def test_a_key_of_another_user_or_group_is_not_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, identity: str
) -> None:
    monkeypatch.setattr(os, identity, lambda: 54321)
    monkeypatch.setattr(os, "getgroups", list)
    assert mode_after_start(tmp_path, "tls/cluster.key", 0o660) == 0o660


def test_the_target_of_a_link_is_not_changed(tmp_path: Path) -> None:
    (tmp_path / "token").symlink_to("shared")
    assert mode_after_start(tmp_path, "shared", 0o660) == 0o660
