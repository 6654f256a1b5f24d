"""Operators write and read service accounts and Services by their names in Kubernetes."""

import asyncio
import json
from pathlib import Path

import pytest

from cli.main import main
from tests.support.system.pods import PodCluster, pod_cluster


async def lictor(cluster: PodCluster, capsys: pytest.CaptureFixture[str], command: str) -> str:
    await asyncio.to_thread(main, [*command.split(), f"-http-addr={cluster.node.url}"])
    return " ".join("".join(capsys.readouterr()).split())


async def test_intentions_name_accounts(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with pod_cluster(tmp_path) as cluster:
        await cluster.route(shop={"api": "api"}, bank={})
        await cluster.pod("shop/default", "cache", redis=6379)
        await cluster.service("shop/cache", "10.96.0.1", {80: 6379})
        for command, expected in (
            ("create shop/web.v2 shop/api", "Created"),
            ("list", "shop/web.v2 allow api"),
            ("match -source shop/web.v2", "shop/web.v2 => api"),
            ("check shop/web.v2 default/api", "Allowed"),
            ("check bank/web.v2 api", "Denied"),
            ("create web shop/cache", "Its pods run as: shop/default"),
            ("create shpo/web api", "NAMESPACE/ACCOUNT"),
            ("create shop/* api", "one service account"),
            ("delete shop/web.v2 shop/api", "deleted"),
        ):
            output = await lictor(cluster, capsys, f"intentions {command}")
            assert expected in output
            assert "k8s_" not in output


async def test_files_name_accounts(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    entry = {"Kind": "service-intentions", "Name": "shop/db", "Sources": [{"Name": "bank/web", "Action": "allow"}]}
    section = {"Intentions": [{"Source": "bank/web", "Destination": "shop/db", "Action": "allow"}]}
    file = tmp_path / "mesh.json"
    async with pod_cluster(tmp_path) as cluster:
        file.write_text(json.dumps(entry))
        await lictor(cluster, capsys, f"config write {file}")
        for document in (entry, section):
            file.write_text(json.dumps(document))
            assert main(["validate", str(file)]) == 0
            assert "Nothing to do" in await lictor(cluster, capsys, f"apply -prune {file}")
        await lictor(cluster, capsys, "config delete -kind service-intentions -name shop/db")
        assert await cluster.node.get("/v1/connect/intentions") == []


async def test_why_translates_a_service_to_its_identities(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with pod_cluster(tmp_path) as cluster:
        for account, app in (("shop/web", "web"), ("shop/db", "db"), ("shop/default", "db")):
            await cluster.pod(account, app, sql=5432)
        await cluster.service("shop/db", "10.96.0.1", {80: 5432})
        await lictor(cluster, capsys, "intentions create shop/web shop/db")
        for name in ("shop/db", "db.shop.svc.cluster.local:80", "10.96.0.1", "db_shop.service.consul"):
            output = await lictor(cluster, capsys, f"why shop/web {name}")
            assert "lictor intentions create -from shop/web -to shop/default" in output, output


async def test_consuls_default_namespace_is_never_taken_for_kubernetes_own(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "mesh.json"
    file.write_text(json.dumps({"Intentions": [{"Source": "default/web", "Destination": "db", "Action": "deny"}]}))
    async with pod_cluster(tmp_path) as cluster:
        await lictor(cluster, capsys, "intentions create default/web db")
        await cluster.route(default={})
        for command in ("intentions delete default/web db", f"apply {file}"):
            assert "write web for the service, or k8s_default_web" in await lictor(cluster, capsys, command)
        await lictor(cluster, capsys, "intentions create default/job db")
        rows = await cluster.node.get("/v1/connect/intentions")
        assert {row["SourceName"] for row in rows} == {"web", "k8s_default_job"}
