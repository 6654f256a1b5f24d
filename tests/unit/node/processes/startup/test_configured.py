"""Registering the definitions in configuration files with a running agent."""

import logging
from pathlib import Path
from typing import Any

import pytest

from node.processes.startup.configured import ConfiguredAgent
from tests.support.api.http_api import Node, serving
from tests.support.consul.agent_files import agent_of
from tests.support.promises import eventually

DEPTH = {"id": "depth", "name": "queue depth", "service_id": "worker", "ttl": "60s"}


async def configured(node: Node, *files: dict[str, Any]) -> ConfiguredAgent:
    made = ConfiguredAgent(node.agent, None)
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
