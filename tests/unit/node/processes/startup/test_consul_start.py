"""What an agent with a Consul configuration keeps of the settings that it received when it joined."""

from __future__ import annotations

from pathlib import Path

from node.processes.startup.consul_start import ConsulStart
from tests.support.consul.agent_files import agent_of


def test_a_setting_that_was_removed_from_the_configuration_is_not_inherited(tmp_path: Path) -> None:
    received = '[cluster]\nacl_key_list_policy = true\npeering_enabled = false\nprimary_datacenter = "dc2"\n'
    (tmp_path / "servers.toml").write_text(received)
    agent = agent_of({}, dev=True)
    config = ConsulStart(agent, tmp_path).write(agent)
    assert (config.acl_key_list_policy, config.peering_enabled, config.primary_datacenter) == (False, True, "dc2")
