"""``snapshot restore`` names the running sidecars, agents and services whose tokens the snapshot lacks."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.commands.snapshot.tokens import warn_of_lost_tokens
from cli.main import main
from raftstate.storage.snapshot_format import SnapshotEncoder, SnapshotHeader
from tests.support.api.acl import ROOT, guarded, token_with
from tests.support.api.sidecar_check import SIDECAR
from tests.support.api.sidecar_stream import SERVER_SIDECAR
from tests.unit.node.api.http.acl.support_acl_api import get, put

RULES = 'service_prefix "" { policy = "write" } node_prefix "" { policy = "read" }'


@pytest.mark.slow
async def test_the_users_of_newer_tokens_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with guarded(tmp_path) as node:
        old = await token_with(node.backend, RULES)
        await put(node, "/v1/agent/service/register", {"Name": "older"}, old)
        encoder = SnapshotEncoder(SnapshotHeader(1, 1, {}, 0.0))
        with node.backend.machine.snapshot() as chunks:
            (tmp_path / "s").write_bytes(b"".join([encoder.start(), *map(encoder.chunk, chunks), encoder.finish()]))
        restore = partial(main, ["snapshot", "restore", "-http-addr", node.url, "-token", ROOT, str(tmp_path / "s")])
        assert await asyncio.to_thread(restore) == 0
        assert "Warning" not in capsys.readouterr().err

        new = await token_with(node.backend, RULES)
        await token_with(node.backend, "", description="for people")
        accessor_id = (await get(node, "/v1/acl/token/self", new))["AccessorID"]
        await put(node, "/v1/agent/service/register", {"Name": "echo-server", "ID": "echo-server-1"}, new)
        await node.stream(f"/v1/agent/connect/proxy/{SIDECAR}/stream", SERVER_SIDECAR, **{"X-Consul-Token": new})
        await put(node, "/v1/agent/token/dns", {"Token": new})
        assert await asyncio.to_thread(restore) == 0
    warning = capsys.readouterr().err
    assert "lacks 2 of the current ACL tokens" in warning
    assert f"{accessor_id}: the sidecar of echo-server-1 on local will reject all inbound calls" in warning
    assert "the agent on local will lose its dns token" in warning
    assert "unable to register echo-server-1 again" in warning
    assert "no known user (for people)" in warning
    assert not any(text in warning for text in ("older", new, "may use them too"))


async def test_the_commands_own_token_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with guarded(tmp_path) as node:
        token = await token_with(node.backend, 'acl = "write"')
        await asyncio.to_thread(warn_of_lost_tokens, Api(node.url, token=token), ())
    warning = capsys.readouterr().err
    assert "this command's own token" in warning
    assert "docs/tasks/acl.md#recover-access" in warning
    assert "no known user" not in warning
