"""Commands that can be repeated report whether they have changed anything."""

import asyncio
import json
import shlex
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.main import main
from tests.support.api.acl import ROOT, guarded, token_with

ACCESSOR = "5e0f52c1-7a1b-4a57-9c3e-0d6b1f2a8c44"
STEPS = (
    "kv put a/b 1",
    "kv put a/b 2",
    "kv put -flags 7 a/b 2",
    "kv put c 1",
    "kv delete c",
    "kv delete -recurse a",
    "config write http.hcl",
    "config write grpc.hcl",
    "config delete -filename grpc.hcl",
    "apply -f http.hcl",
    "intentions create -replace web api",
    "intentions create -replace -deny web api",
    "intentions delete web api",
    "services export -name api -consumer-peers us",
    "services unexport -name api",
    "maint -enable",
    "maint -disable",
    "acl policy create -replace -name web",
    """acl policy create -replace -name web -rules 'key "a" { policy = "read" }'""",
    "acl policy update -name web -description mine",
    "acl role create -replace -name ops -policy-name web",
    "acl token update -id anonymous -append-policy-name web",
    "acl role delete -name ops",
    f"acl token delete -id {ACCESSOR}",
    "acl policy delete -name web",
)


async def test_only_the_first_run_reports_a_change(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for protocol in ("http", "grpc"):
        (tmp_path / f"{protocol}.hcl").write_text(f'Kind = "service-defaults"\nName = "db"\nProtocol = "{protocol}"')
    async with guarded(tmp_path) as node:

        async def run(command: str, token: str = ROOT) -> tuple[int, str]:
            code = await asyncio.to_thread(main, [*shlex.split(command), "-http-addr", node.url, "-token", token])
            return code, capsys.readouterr().out

        assert (await run(f"acl token create -accessor {ACCESSOR}"))[0] == 0
        for command in STEPS:
            for is_changed in (True, False):
                code, output = await run(f"{command} -json")
                assert (code, output and json.loads(output)["Changed"]) == (0, is_changed), command

        written = "Config entry written: service-defaults/db\n"
        assert await run("config write grpc.hcl") == (0, written)
        assert await run("config write grpc.hcl") == (0, f"{written}No changes\n")
        assert await run("intentions delete web api") == (1, "")
        assert await run("kv put a 1 -json", await token_with(node.backend, "")) == (1, "")
        monkeypatch.setattr("sys.argv", ["consul"])
        assert await run("config write grpc.hcl") == (0, written)


async def test_hidden_objects_are_not_reported_as_unchanged(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with guarded(tmp_path) as node:
        db = await token_with(node.backend, 'service "db" { policy = "write" intentions = "write" }')

        async def run(command: str, token: str) -> tuple[int, Any]:
            arguments = [*shlex.split(command), "-json", "-http-addr", node.url, "-token", token]
            code = await asyncio.to_thread(main, arguments)
            return code, json.loads(capsys.readouterr().out or "null")

        await run("intentions create web api", ROOT)
        _, (hidden,) = await run("intentions list", ROOT)
        assert await run("intentions delete web api", db) == (1, None)
        assert await run(f"intentions delete {hidden['ID']}", db) == (1, None)
        assert await run("intentions delete web db", db) == (0, {"Changed": False})
        assert await run(f"intentions delete {ACCESSOR}", ROOT) == (0, {"Changed": False})

        await asyncio.to_thread(Api(node.url, token=ROOT).put, "/v1/agent/service/register", {"Name": "db"})
        assert await run("maint -enable -service db", db) == (0, {"Changed": True})
        assert await run("maint -disable -service db", db) == (0, {"Changed": True})
