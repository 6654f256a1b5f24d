"""Which checks ``?replace-existing-checks`` removes."""

import asyncio
from pathlib import Path

import pytest

from cli.api.client import Api
from node.config.consul.agent import Definitions
from node.config.consul.definitions import ConfiguredCheck
from node.config.definitions.services_and_checks import CheckDefinition, ServiceDefinition
from node.errors import Refused
from node.processes.sidecar.app_checks import register_check
from node.processes.startup.configured import ConfiguredAgent
from tests.support.api.http_api import Node, serving
from tests.support.promises import eventually

REPLACE = "/v1/agent/service/register?replace-existing-checks=true"
WEB = {"Name": "web", "Port": 80}


async def add_check(node: Node, name: str, instance: str = "web") -> None:
    await node.put("/v1/agent/check/register", {"Name": name, "ServiceID": instance, "TTL": "1h"})


async def checks(node: Node) -> set[str]:
    return set(await node.get("/v1/agent/checks"))


async def test_separate_checks_are_removed_unless_the_request_keeps_them(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put(REPLACE, WEB)
        await node.put(REPLACE, {"Name": "db"})
        for name, instance in (("separate", "web"), ("other", "db"), ("node", "")):
            await add_check(node, name, instance)
        await node.put("/v1/agent/service/maintenance/web?enable=true")
        await asyncio.to_thread(register_check, Api(node.url), "web")
        kept = {"other", "node", "_service_maintenance:web", "service:web"}
        await node.put(f"{REPLACE}&keep-separate-checks", WEB)
        assert await checks(node) == {"separate", *kept}
        await node.put(REPLACE, WEB)
        assert await checks(node) == kept
        assert "separate" not in {row["CheckID"] for row in await node.get("/v1/health/checks/web")}
    async with serving(tmp_path) as node:
        assert await checks(node) == kept


async def test_other_registrations_keep_separate_checks(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put(REPLACE, WEB)
        await add_check(node, "separate")
        await node.put("/v1/agent/service/register", WEB)
        await node.agent.registrations.register_service(ServiceDefinition(name="web"), replace_checks=True)
        await asyncio.to_thread(Api(node.url).agent.register_service, WEB, replace_checks=True)
        node.backend.away = Refused("Permission denied", http_status=403)
        await node.put(REPLACE, WEB | {"Port": 81}, status=403)
        assert await checks(node) == {"separate"}


@pytest.mark.parametrize("has_sidecar", [False, True])
async def test_a_sidecars_separate_checks_go_only_if_the_request_defines_it(
    tmp_path: Path, has_sidecar: bool
) -> None:
    with_sidecar = WEB | {"Connect": {"SidecarService": {"Port": 21000, "Check": {"TTL": "1h"}}}}
    async with serving(tmp_path) as node:
        await node.put(REPLACE, with_sidecar)
        own = await checks(node)
        await add_check(node, "separate", "web-sidecar-proxy")
        await node.put(REPLACE, with_sidecar if has_sidecar else WEB)
        assert await checks(node) == (own if has_sidecar else {"separate", *own})


async def test_a_configured_check_survives_the_registration_that_it_waits_for(tmp_path: Path) -> None:
    waiting = ConfiguredCheck(CheckDefinition(check_id="ops", name="ops", service_id="web", ttl=3600))
    async with serving(tmp_path) as node:
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(Definitions(checks=(waiting,)))
        for _ in range(2):
            await node.put(REPLACE, WEB)
            await eventually(lambda: "ops" in node.agent.local.checks)
        await configured.close()


async def test_a_separate_check_that_a_definition_took_over_stays_removed(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put(REPLACE, WEB)
        await add_check(node, "ready")
        await node.put(REPLACE, WEB | {"Check": {"CheckID": "ready", "TTL": "1h"}})
        await node.put(REPLACE, WEB)
    async with serving(tmp_path) as node:
        assert await checks(node) == set()
