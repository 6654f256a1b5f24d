"""Registering the definitions in configuration files with a running agent."""

import logging
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from node.backend.protocol.levels import level_error
from node.backend.protocol.operator_rpcs import RaiseFeatureLevel
from node.backend.protocol.wire import encode_command
from node.processes.startup.configured import ConfiguredAgent
from node.server.backend.admission import Admission
from raftstate.model.rows.replication import Primary, ReplicationState
from raftstate.state.commands import SetReplicationState
from tests.support.api.http_api import Node, serving
from tests.support.consul.agent_files import agent_of
from tests.support.promises import eventually

DEPTH = {"id": "depth", "name": "queue depth", "service_id": "worker", "ttl": "60s"}


async def configured(node: Node, *files: dict[str, Any]) -> ConfiguredAgent:
    made = ConfiguredAgent(node.agent, node.backend, None)
    await made.apply(agent_of(*files, dev=True))
    return made


async def test_a_check_is_added_when_its_service_is_registered_later(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with serving(tmp_path) as node:
        checks = node.agent.local.checks
        agent = await configured(node, {"check": DEPTH})
        assert "check depth is waiting for its service worker" in caplog.text
        for _ in range(2):  # Nomad and others register anew what they have removed
            await node.put("/v1/agent/service/register", {"Name": "worker", "Port": 81})
            await eventually(lambda: "depth" in checks)
            await node.put("/v1/agent/service/deregister/worker")
            assert "depth" not in checks
        await node.put("/v1/agent/service/register", {"Name": "worker", "Port": 81})
        await eventually(lambda: "depth" in checks)
        await node.put("/v1/agent/check/deregister/depth")
        await node.put("/v1/agent/service/register", {"Name": "worker", "Port": 82})
        await agent.close()
        assert "depth" not in checks  # withdrawn by hand


async def test_a_check_for_a_service_in_the_same_files_is_added_immediately(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        agent = await configured(node, {"check": DEPTH}, {"service": {"name": "worker", "port": 81}})
        assert "depth" in node.agent.local.checks
        await agent.close()


@pytest.mark.parametrize(
    ("configured_primary", "promoted", "is_written"),
    [("DC1", "", True), ("dc2", "", False), ("dc1", "dc2", False), ("dc2", "dc1", True)],
)
async def test_only_the_current_primary_writes_the_initial_entries(
    tmp_path: Path, configured_primary: str, promoted: str, is_written: bool
) -> None:
    async with serving(tmp_path) as node:
        if promoted:
            state = ReplicationState(Primary(promoted, 1, configured_primary), is_secondary=promoted != "dc1")
            await node.backend.apply(SetReplicationState(state))
        agent, index = await configured(node), node.backend.machine.store.index
        config = {"primary_datacenter": configured_primary, "config_entries": {"bootstrap": [{"Kind": "mesh"}]}}
        await agent.initialize_cluster(agent_of(config, dev=True))
        assert (node.backend.machine.store.index > index) == is_written
        await agent.close()


async def test_an_initial_denial_is_written_beside_an_allow_for_one_instance(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as node:
        agent, apply = await configured(node), node.backend.apply
        admission = Admission(lambda: node.backend.machine.store, AsyncMock(admit=AsyncMock(side_effect=lambda c: c)))

        async def apply_as_a_leader(command: Any, *, request_id: str | None = None) -> Any:
            async with admission.admitted(encode_command(command), request_id or ""):
                pass
            return await apply(command)

        allow = {"SourceName": "web", "DestinationName": "api:api-1", "Action": "allow"}
        await node.put("/v1/batch", [{"Intention": allow}])
        monkeypatch.setattr(node.backend, "apply", apply_as_a_leader)
        entry = {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "*", "Action": "deny"}]}
        await agent.initialize_cluster(agent_of({"config_entries": {"bootstrap": [entry]}}, dev=True))
        assert {row.action for row in node.backend.machine.store.intentions.rows.values()} == {"allow", "deny"}
        assert "still allow calls" in caplog.text
        await agent.close()


async def test_autopilot_settings_that_differ_from_the_stored_ones_are_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path) as node:
        agent = await configured(node)
        for count, is_reported in ((100, False), (100, False), (200, True)):
            await agent.initialize_cluster(agent_of({"autopilot": {"max_trailing_logs": count}}, dev=True))
            assert ("has stored other values for max_trailing_logs, so" in caplog.text) == is_reported
        await agent.close()


async def test_the_initial_settings_wait_for_servers_that_are_still_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as node:
        agent, operator, apply = await configured(node), node.backend.operator, node.backend.apply
        starting = ["server-3"]

        async def operator_of_a_new_cluster(name: str, params: Any) -> Any:
            if starting and name == RaiseFeatureLevel.spec.name:
                raise level_error("it", {starting.pop(): None})
            return await operator(name, params)

        async def apply_in_a_new_cluster(command: Any, **_: Any) -> Any:
            if starting:
                raise level_error("it", dict.fromkeys(starting))
            return await apply(command)

        monkeypatch.setattr("raftstate.state.levels.OLDEST_LEVEL", 0)  # so that the setting needs a level
        monkeypatch.setattr(node.backend, "operator", operator_of_a_new_cluster)
        monkeypatch.setattr(node.backend, "apply", apply_in_a_new_cluster)
        await agent.initialize_cluster(agent_of({"autopilot": {"server_stabilization_time": "5s"}}, dev=True))
        assert (await node.backend.query("operator.autopilot", {})).raw.server_stabilization_time_s == 5
        await agent.close()


@pytest.mark.parametrize(
    "invalid", [{"server_stabilization_time": "48h"}, {"last_contact_threshold": "48h"}, {"max_trailing_logs": 0}]
)
async def test_an_autopilot_setting_out_of_range_does_not_affect_the_others(
    tmp_path: Path, invalid: dict[str, Any]
) -> None:
    configuration = agent_of({"autopilot": {"cleanup_dead_servers": False, **invalid}}, dev=True)
    assert any(warning.startswith(f"autopilot.{next(iter(invalid))} ") for warning in configuration.warnings)
    async with serving(tmp_path) as node:
        agent = await configured(node)
        await agent.initialize_cluster(configuration)
        assert not (await node.backend.query("operator.autopilot", {})).raw.cleanup_dead_servers
        await agent.close()
