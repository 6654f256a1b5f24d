"""Unmodified npm and boto3 work through a gateway and a sidecar, with the paths that they need.

Runs where ``VERDACCIO_PROGRAM`` and ``MINIO_PROGRAM`` name the servers; `.ci/full` installs them where it can.
"""

import asyncio
import json
import os
import subprocess
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from tests.support.gateways.ingress import gateway, to_all
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.sidecars.agentless import Mesh

pytestmark = pytest.mark.external

VERDACCIO, MINIO = os.environ.get("VERDACCIO_PROGRAM", ""), os.environ.get("MINIO_PROGRAM", "")
KEYS = ("a b+c", "a%2Fb", "100%", "back\\slash", "café/ü", "v;p=1", "q?x#y", "a/..b/.c", "tab\there", "x%2e%2e")


def responds(url: str) -> bool:
    with suppress(OSError), urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=1):
        return True
    return False


@asynccontextmanager
async def published(command: list[str], port: int, health: str, **env: str) -> AsyncIterator[str]:
    """Run a server behind a gateway that has several rules on paths, and yield the gateway's URL."""
    env["PATH"] = os.environ["PATH"]
    server = await asyncio.create_subprocess_exec(*command, env=env, stdout=subprocess.DEVNULL)
    try:
        await eventually(lambda: responds(f"http://127.0.0.1:{port}{health}"), 60)
        async with Mesh() as mesh, gateway(mesh) as edge:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            routes = {("http-route", "site"): to_all("site"), ("http-route", "admin"): to_all("admin", "/admin")}
            await edge.serve(routes, {"site": site})
            yield f"http://127.0.0.1:{edge.port}"
    finally:
        server.kill()
        await server.wait()


@pytest.mark.skipif(not VERDACCIO, reason="VERDACCIO_PROGRAM names no program")
async def test_npm_publishes_and_installs_a_scoped_package(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    config = tmp_path / "config.yaml"
    config.write_text(json.dumps({"storage": "storage", "packages": {"**": {"access": "$all", "publish": "$all"}}}))
    for name in ("widget", "user"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "package.json").write_text(json.dumps({"name": f"@acme/{name}", "version": "1.0.0"}))
    command = [VERDACCIO, "--config", str(config), "--listen", f"127.0.0.1:{port}"]
    async with published(command, port, "/-/ping", HOME=str(tmp_path)) as url:
        settings = f"registry={url}/\n{url.removeprefix('http:')}/:_authToken=x\naudit=false\nupdate-notifier=false\n"
        (tmp_path / ".npmrc").write_text(settings)
        env = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
        for folder, *arguments in (("widget", "publish"), ("user", "install", "@acme/widget")):
            await asyncio.to_thread(subprocess.run, ["npm", *arguments], cwd=tmp_path / folder, env=env, check=True)
    assert (tmp_path / "user/node_modules/@acme/widget/package.json").exists()


@pytest.mark.skipif(not MINIO, reason="MINIO_PROGRAM names no program")
async def test_boto3_signatures_stay_valid_for_unusual_keys(tmp_path: Path) -> None:
    boto3 = pytest.importorskip("boto3")

    def use(url: str) -> None:
        session = boto3.Session("tester", "not-a-secret", region_name="us-east-1")
        s3 = session.client("s3", endpoint_url=url)
        s3.create_bucket(Bucket="files")
        for key in KEYS:
            s3.put_object(Bucket="files", Key=key, Body=key.encode())
            assert s3.get_object(Bucket="files", Key=key)["Body"].read() == key.encode()
        assert {one["Key"] for one in s3.list_objects_v2(Bucket="files")["Contents"]} == set(KEYS)
        s3.close()

    (port,) = free_ports(1)
    command = [MINIO, "server", "--quiet", "--address", f"127.0.0.1:{port}", str(tmp_path / "data")]
    env = {"MINIO_ROOT_USER": "tester", "MINIO_ROOT_PASSWORD": "not-a-secret", "HOME": str(tmp_path)}
    async with published(
        command, port, "/minio/health/cluster", MINIO_BROWSER="off", MINIO_UPDATE="off", **env
    ) as url:
        await asyncio.to_thread(use, url)
