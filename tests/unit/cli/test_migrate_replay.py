"""What ``lictor migrate host -back`` sends to Consul's agent."""

from __future__ import annotations

import json
import os
from pathlib import Path
from unittest.mock import Mock

import msgspec

from cli.commands.migrate.replay import replay_registrations
from node.agent.store import SavedService
from node.config.definitions.services_and_checks import ServiceDefinition
from node.host.files import file_name, write_private
from node.migration.adoption import MARKER


def test_what_an_application_has_renewed_in_consul_is_left_alone(tmp_path: Path) -> None:
    agent = tmp_path / "data/host/agent"
    write_private(agent / MARKER, b"")
    os.utime(agent / MARKER, (200, 200))
    for name in ("outdated", "renewed"):
        saved = SavedService(ServiceDefinition(name, name, tags=("active",)))
        write_private(agent / "services" / file_name(name), msgspec.json.encode(saved))
    for name, written_at in {"outdated": 100, "removed": 100, "renewed": 300, "new": 300}.items():
        path = tmp_path / "services" / name
        write_private(path, json.dumps({"Service": {"ID": name, "Service": name, "Tags": ["standby"]}}).encode())
        os.utime(path, (written_at, written_at))
    consul = Mock()
    consul.get().json.return_value = {}
    replay_registrations(consul, tmp_path, tmp_path, "host")
    assert [call.args[1]["ID"] for call in consul.put.call_args_list] == ["outdated"]
    assert [call.args[1] for call in consul.write.call_args_list] == ["/v1/agent/service/deregister/removed"]
