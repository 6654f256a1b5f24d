"""Writing a configuration's entries and settings to the cluster."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from node.backend.protocol.levels import level_error
from node.backend.protocol.operator_rpcs import RaiseFeatureLevel
from node.backend.protocol.wire import encode_command
from node.config.consul.agent import Definitions
from node.processes.startup.initial_state import InitialState
from node.server.backend.admission import Admission
from node.server.lineage.stored import Record, storing
from raftstate.clock import boot_clock, utc_now
from raftstate.model.rows.replication import Primary, ReplicationState
from raftstate.state.commands import SetReplicationState
from tests.support.api.http_api import Node, serving
from tests.support.consul.agent_files import agent_of


def initial_state(node: Node) -> InitialState:
    return InitialState(node.backend, "dc1", started_at=boot_clock() - 10)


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
        state, index = initial_state(node), node.backend.machine.store.index
        config = {"primary_datacenter": configured_primary, "config_entries": {"bootstrap": [{"Kind": "mesh"}]}}
        await state.write(agent_of(config, dev=True))
        assert (node.backend.machine.store.index > index) == is_written


async def test_an_initial_denial_is_written_beside_an_allow_for_one_instance(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as node:
        state, apply = initial_state(node), node.backend.apply
        admission = Admission(lambda: node.backend.machine.store, AsyncMock(admit=AsyncMock(side_effect=lambda c: c)))

        async def apply_as_a_leader(command: Any, *, request_id: str | None = None) -> Any:
            async with admission.admitted(encode_command(command), request_id or ""):
                pass
            return await apply(command)

        allow = {"SourceName": "web", "DestinationName": "api:api-1", "Action": "allow"}
        await node.put("/v1/batch", [{"Intention": allow}])
        monkeypatch.setattr(node.backend, "apply", apply_as_a_leader)
        entry = {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "*", "Action": "deny"}]}
        await state.write(agent_of({"config_entries": {"bootstrap": [entry]}}, dev=True))
        assert {row.action for row in node.backend.machine.store.intentions.rows.values()} == {"allow", "deny"}
        assert "still allow calls" in caplog.text


async def test_autopilot_settings_that_differ_from_the_stored_ones_are_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path) as node:
        state = initial_state(node)
        for count, is_reported in ((100, False), (100, False), (200, True)):
            await state.write(agent_of({"autopilot": {"max_trailing_logs": count}}, dev=True))
            assert ("has stored other values for max_trailing_logs, so" in caplog.text) == is_reported


async def test_the_initial_settings_wait_for_servers_that_are_still_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(tmp_path) as node:
        state, operator, apply = initial_state(node), node.backend.operator, node.backend.apply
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
        await state.write(agent_of({"autopilot": {"server_stabilization_time": "5s"}}, dev=True))
        assert (await node.backend.query("operator.autopilot", {})).raw.server_stabilization_time_s == 5


@pytest.mark.parametrize(
    "invalid", [{"server_stabilization_time": "48h"}, {"last_contact_threshold": "48h"}, {"max_trailing_logs": 0}]
)
async def test_an_autopilot_setting_out_of_range_does_not_affect_the_others(
    tmp_path: Path, invalid: dict[str, Any]
) -> None:
    configuration = agent_of({"autopilot": {"cleanup_dead_servers": False, **invalid}}, dev=True)
    assert any(warning.startswith(f"autopilot.{next(iter(invalid))} ") for warning in configuration.warnings)
    async with serving(tmp_path) as node:
        state = initial_state(node)
        await state.write(configuration)
        assert not (await node.backend.query("operator.autopilot", {})).raw.cleanup_dead_servers


def with_entries(*names: str) -> Definitions:
    return Definitions(entries=tuple({"Kind": "service-defaults", "Name": name} for name in names))


@pytest.mark.parametrize(("age_s", "is_new"), [(5, True), (-5, True), (3600, False), (-3600, False)])
async def test_a_cluster_that_began_in_the_future_is_not_new(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, age_s: int, is_new: bool
) -> None:
    async with serving(tmp_path) as node:
        query = node.backend.query

        async def query_with_a_ca(name: str, *args: Any) -> Any:
            return Mock() if name == "connect.roots" else await query(name, *args)

        monkeypatch.setattr(node.backend, "query", query_with_a_ca)
        await node.backend.apply(storing(Record(began_empty_at=utc_now().timestamp() - age_s)))
        await initial_state(node).write(with_entries("web"))
        assert ("created service-defaults/web" not in caplog.text) == is_new


@pytest.mark.parametrize("writer", ["write", "reload"])
async def test_an_entry_that_leaves_the_file_while_it_waits_for_a_leader_is_not_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writer: str
) -> None:
    async with serving(tmp_path) as node:
        state, query = initial_state(node), node.backend.query
        is_waiting, has_leader = asyncio.Event(), asyncio.Event()

        async def query_the_leader(*args: Any) -> Any:
            is_waiting.set()
            await has_leader.wait()
            return await query(*args)

        monkeypatch.setattr(node.backend, "query", query_the_leader)
        writing = asyncio.create_task(getattr(state, writer)(with_entries("kept", "removed")))
        await is_waiting.wait()
        state.expect(with_entries("kept").entries)
        assert state.has_unwritten_entries
        has_leader.set()
        await writing
        monkeypatch.undo()
        assert [row["Name"] for row in await node.get("/v1/config/service-defaults")] == ["kept"]
        assert not state.has_unwritten_entries
