"""Tags that are overridden in the catalog reach the instance's sidecar, because subsets select sidecars."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.api.http_api import Node, SigningBackend, TestCa, serving
from tests.support.api.sidecar_stream import open_stream
from tests.support.promises import eventually

APP = {"ID": "db-1", "Port": 5432, "Tags": ["primary"], "EnableTagOverride": True}
SIDECAR_ID = "db-1-sidecar-proxy"
PROXY = {"DestinationServiceName": "db", "DestinationServiceID": "db-1", "LocalServicePort": 5432}
SIDECAR = {"Name": "db-sidecar-proxy", "ID": SIDECAR_ID, "Port": 20000, "Proxy": PROXY}


async def register(node: Node, **fields: Any) -> None:
    await node.put("/v1/agent/service/register", {"Name": "db", **APP, **fields})


async def override(node: Node, tag: str) -> None:
    service = {"Service": "db", **APP, "Tags": [tag]}
    await node.put("/v1/catalog/register", {"Node": "n1", "SkipNodeUpdate": True, "Service": service})
    await eventually(lambda: node.agent.local.services["db-1"].row.tags == (tag,))


async def expect_sidecar_tag(node: Node, tag: str) -> None:
    async def is_published() -> bool:
        return [row["Service"]["Tags"] for row in await node.get("/v1/health/connect/db")] == [[tag]]

    await eventually(is_published)


@pytest.mark.parametrize("is_declared", [False, True])
@pytest.mark.parametrize("sends_tags", [False, True])
async def test_a_sidecar_follows_the_catalog_and_then_the_agent_also_after_a_restart(
    tmp_path: Path, is_declared: bool, sends_tags: bool
) -> None:
    backend = SigningBackend(TestCa())
    await backend.use_root()
    declared = {"Connect": {"SidecarService": {"Port": 20000}}} if is_declared else {}
    definition = SIDECAR | ({"Tags": ["standby"]} if sends_tags else {})  # as read from its registration
    async with serving(tmp_path, backend=backend) as node:
        await register(node, **declared)
        await override(node, "standby")
        stream = await open_stream(node, SIDECAR_ID, definition)
        await expect_sidecar_tag(node, "standby")
        await override(node, "retired")
        await expect_sidecar_tag(node, "retired")
        stream.response.close()
    async with serving(tmp_path, backend=backend) as node:
        stream = await open_stream(node, SIDECAR_ID, definition)
        await stream.until(lambda known: known.get("Leaf"))
        await override(node, "restored")
        await expect_sidecar_tag(node, "restored")
        await register(node, **declared)
        await expect_sidecar_tag(node, "primary")
        stream.response.close()
    await backend.close()


async def test_a_sidecar_keeps_tags_of_its_own(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node, Connect={"SidecarService": {"Port": 20000, "Tags": ["proxy"]}})
        await override(node, "standby")
        assert node.agent.local.services[SIDECAR_ID].row.tags == ("proxy",)


@pytest.mark.parametrize("is_declared", [False, True])
async def test_a_restart_never_publishes_the_former_tags(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_declared: bool
) -> None:
    backend = SigningBackend(TestCa())
    await backend.use_root()
    declared = {"Connect": {"SidecarService": {"Port": 20000}}} if is_declared else {}
    definition = SIDECAR | {"Tags": ["primary"]}
    async with serving(tmp_path, backend=backend) as node:
        await register(node, **declared)
        stream = await open_stream(node, SIDECAR_ID, definition)
        await override(node, "standby")
        await expect_sidecar_tag(node, "standby")
        stream.response.close()
    published: list[str] = []
    apply = backend.apply

    async def recording(command: Any, **options: Any) -> Any:
        if (service := getattr(command, "service", None)) is not None:
            published.extend(service.tags)
        return await apply(command, **options)

    monkeypatch.setattr(backend, "apply", recording)
    async with serving(tmp_path, backend=backend) as node:
        stream = await open_stream(node, SIDECAR_ID, definition)
        await stream.until(lambda known: known.get("Leaf"))
        await eventually(lambda: published and not node.agent.sync.pending)
        assert set(published) == {"standby"}
        stream.response.close()
    await backend.close()
