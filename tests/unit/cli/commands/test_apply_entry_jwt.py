"""``lictor apply``, ``export`` and ``connect expose`` preserve a service's JWT requirements."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from cli.main import main
from tests.support.api.http_api import Node, serving

PEOPLE, ROBOTS = ({"Providers": [{"Name": name}]} for name in ("people", "robots"))
ENTRY = {"Kind": "service-intentions", "Name": "shop"}
SOURCES = [
    {"Name": "app", "Action": "allow"},
    {"Name": "batch", "Action": "allow", "JWT": ROBOTS},
    {"Name": "evil", "Action": "deny"},
]
WEB = {"Source": "web", "Destination": "shop", "Action": "allow"}


class Cluster:
    def __init__(self, node: Node, file: Path) -> None:
        self.node, self.file = node, file

    async def run(self, *words: str) -> int:
        return await asyncio.to_thread(main, [*words, "-http-addr", self.node.url])

    async def apply(self, document: dict[str, Any], *flags: str) -> None:
        """Apply a document, and check that applying it again would change nothing."""
        self.file.write_text(json.dumps(document))
        assert await self.run("apply", "-f", str(self.file), *flags) == 0
        assert await self.run("apply", "-f", str(self.file), *flags, "-dry-run", "-detailed-exitcode") == 0

    async def providers(self) -> dict[str, str | None]:
        """Return the provider that each allowed source needs, and under "" that of the entry."""
        rows = [row for row in await self.node.get("/v1/connect/intentions") if row.get("Action") != "deny"]
        rows.append({"SourceName": "", **await self.node.get("/v1/config/service-intentions/shop")})
        return {row["SourceName"]: row["JWT"]["Providers"][0]["Name"] if "JWT" in row else None for row in rows}


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path) as node:
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "shop", "Protocol": "http"})
        yield Cluster(node, tmp_path / "mesh.json")


async def test_sources_added_after_an_applied_entry_need_its_jwt(cluster: Cluster) -> None:
    await cluster.apply({**ENTRY, "Sources": SOURCES, "JWT": PEOPLE})
    await cluster.apply({"Intentions": [WEB]})
    assert await cluster.run("intentions", "create", "cart", "shop") == 0
    assert await cluster.providers() == dict.fromkeys(("", "app", "web", "cart"), "people") | {"batch": "robots"}


async def test_an_export_includes_the_jwt_requirement(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    await cluster.node.put("/v1/config", {**ENTRY, "Sources": SOURCES, "JWT": PEOPLE})
    before = await cluster.providers()
    assert await cluster.run("export", "-format", "json") == 0
    exported = json.loads(capsys.readouterr().out)
    assert await cluster.run("config", "delete", "-kind", "service-intentions", "-name", "shop") == 0
    await cluster.apply(exported, "-prune")
    assert await cluster.providers() == before


async def test_a_file_can_change_and_remove_the_jwt_requirement(cluster: Cluster) -> None:
    await cluster.apply({**ENTRY, "Sources": SOURCES[:1], "JWT": PEOPLE})
    await cluster.apply({**ENTRY, "JWT": ROBOTS})
    assert await cluster.providers() == {"": "robots", "app": "robots"}
    await cluster.apply({**ENTRY, "Sources": SOURCES})
    assert await cluster.providers() == {"": None, "app": None, "batch": "robots"}


async def test_pruning_deletes_a_provider_together_with_its_users(cluster: Cluster) -> None:
    keys = {"Remote": {"URI": "https://login.example"}}
    people, robots = ({"Kind": "jwt-provider", "Name": name, "JSONWebKeySet": keys} for name in ("people", "robots"))
    await cluster.apply({"ConfigEntries": [people, robots, {**ENTRY, "Sources": SOURCES, "JWT": PEOPLE}]})
    await cluster.apply({"ConfigEntries": [robots], "Intentions": [{**WEB, "JWT": ROBOTS}]}, "-prune")
    assert await cluster.providers() == {"": None, "web": "robots"}
    assert [one["Name"] for one in await cluster.node.get("/v1/config/jwt-provider")] == ["robots"]


@pytest.mark.parametrize("source", ["edge", "*"])
async def test_exposing_a_service_preserves_its_permissions(cluster: Cluster, source: str) -> None:
    permissions = [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}]
    await cluster.node.put("/v1/config", {**ENTRY, "Sources": [{"Name": source, "Permissions": permissions}]})
    before = await cluster.node.get("/v1/connect/intentions")
    flags = ("-ingress-gateway", "edge", "-service", "shop", "-port", "8080", "-protocol", "http")
    assert await cluster.run("connect", "expose", *flags) == 0
    assert await cluster.node.get("/v1/connect/intentions") == before


async def test_removing_the_jwt_requirement_prints_only_the_removed_fields(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    await cluster.apply({**ENTRY, "Sources": SOURCES[:1], "JWT": PEOPLE})
    capsys.readouterr()
    await cluster.apply({**ENTRY, "Sources": SOURCES[:1]}, "-prune")
    printed = capsys.readouterr().out
    assert '"people" -> (none)' in printed
    assert "{}" not in printed


@pytest.mark.parametrize(("flags", "rows_max"), [(["-dry-run"], 1000), ([], 1)], ids=["dry run", "split plan"])
async def test_deleting_a_provider_in_use_is_rejected_before_anything_is_written(
    cluster: Cluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, flags, rows_max
) -> None:
    keys = {"Remote": {"URI": "https://login.example/keys"}}
    people, robots = ({"Kind": "jwt-provider", "Name": name, "JSONWebKeySet": keys} for name in ("people", "robots"))
    await cluster.apply({"ConfigEntries": [people, robots]})
    await cluster.apply({**ENTRY, "Sources": SOURCES[:1], "JWT": PEOPLE})
    cluster.file.write_text(
        json.dumps({"ConfigEntries": [robots, {**ENTRY, "Kind": "service-defaults", "Protocol": "http2"}]})
    )
    monkeypatch.setattr("node.api.desired_state.batches.BATCH_ROWS_MAX", rows_max)
    assert await cluster.run("apply", "-f", str(cluster.file), "-prune", *flags) == 1
    errors = capsys.readouterr().err
    assert "cannot delete jwt-provider 'people': it is in use" in errors
    assert "changes were written" not in errors
    cluster.file.write_text(
        json.dumps({"ConfigEntries": [people, {**ENTRY, "Kind": "service-defaults", "Protocol": "http"}]})
    )
    assert await cluster.run("apply", "-f", str(cluster.file), "-prune", "-dry-run") == 0
    assert len(await cluster.node.get("/v1/config/jwt-provider")) == 2


async def exported(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    capsys.readouterr()
    assert await cluster.run("export", "-format", "json") == 0
    return json.loads(capsys.readouterr().out)


async def own_fields(cluster: Cluster) -> list[tuple[Any, ...]]:
    """Return each entry's sources, its ``Meta``, and whether it has a JWT."""
    entries = await cluster.node.get("/v1/config/service-intentions")
    return [([one["Name"] for one in row["Sources"]], row.get("Meta") or {}, "JWT" in row) for row in entries]


@pytest.mark.parametrize(
    ("fields", "step"),
    [
        ({"JWT": PEOPLE}, "delete app"),
        ({"JWT": PEOPLE, "Meta": {"owner": "ci"}}, "delete app"),
        ({"Meta": {"owner": "ci"}}, "create -meta ticket=7 a"),
        ({}, "create -meta ticket=7 a"),
    ],
)
async def test_an_export_brings_back_an_entrys_own_fields(
    cluster: Cluster, capsys: pytest.CaptureFixture[str], fields: dict[str, Any], step: str
) -> None:
    await cluster.apply({**ENTRY, "Sources": SOURCES[:1], **fields})
    assert await cluster.run("intentions", *step.split(), "shop") == 0
    before = await own_fields(cluster)
    assert [row[1:] for row in before] == [(fields.get("Meta", {}), "JWT" in fields)]
    document = await exported(cluster, capsys)
    await cluster.apply(document, "-prune")
    assert await own_fields(cluster) == before
    assert await cluster.run("config", "delete", "-kind", "service-intentions", "-name", "shop") == 0
    await cluster.apply(document)
    assert await own_fields(cluster) == before
    assert await exported(cluster, capsys) == document


async def test_a_file_can_change_and_remove_the_meta(cluster: Cluster) -> None:
    await cluster.node.put("/v1/config", {**ENTRY, "Sources": SOURCES[:1], "Meta": {"owner": "ci"}})
    await cluster.apply({"Intentions": [WEB]})
    assert await own_fields(cluster) == [(["web", "app"], {"owner": "ci"}, False)]
    for meta in ({"owner": "ops"}, {}):
        await cluster.apply({**ENTRY, "Sources": SOURCES[:1], "Meta": meta})
        assert await own_fields(cluster) == [(["app"], meta, False)]


@pytest.mark.parametrize("rows_max", [1000, 1], ids=["one batch", "split plan"])
async def test_an_entry_without_sources_stays_only_while_the_files_have_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, rows_max: int
) -> None:
    monkeypatch.setattr("node.api.desired_state.batches.BATCH_ROWS_MAX", rows_max)
    await cluster.apply({**ENTRY, "Sources": SOURCES, "JWT": PEOPLE})
    await cluster.apply({**ENTRY, "Sources": [], "JWT": PEOPLE})
    assert await own_fields(cluster) == [([], {}, True)]
    await cluster.apply({"Intentions": []}, "-prune")
    assert await own_fields(cluster) == []


async def test_a_meta_that_no_entry_would_keep_is_rejected(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.file.write_text(json.dumps({**ENTRY, "Meta": {"owner": "ci"}}))
    assert await cluster.run("apply", "-f", str(cluster.file)) != 0
    assert "no source and no JWT" in capsys.readouterr().err
