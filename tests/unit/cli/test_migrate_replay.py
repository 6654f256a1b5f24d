"""What ``lictor migrate host -back`` sends to Consul's agent."""

import json
import os
from pathlib import Path

import msgspec

from cli.api.client import Api
from cli.commands.migrate.replay import replay_registrations
from node.agent.store import SavedService
from node.config.definitions.services_and_checks import ServiceDefinition
from node.host.files import file_name, write_private
from node.migration.adoption import MARKER
from tests.support.api import fake_agent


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
    with fake_agent.agent(lambda number, path: (200, b"{}")) as consul:
        replay_registrations(Api(consul.address), tmp_path, tmp_path, "host")
    writes = [path for method, path, _ in consul.requests if method == "PUT"]
    assert writes == ["/v1/agent/service/deregister/removed", "/v1/agent/service/register"]
    assert [json.loads(body)["ID"] for body in consul.bodies if body] == ["outdated"]
