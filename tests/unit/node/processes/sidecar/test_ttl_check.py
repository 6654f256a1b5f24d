"""The TTL check of a gateway, or of an app without a port."""

import asyncio
from pathlib import Path

import pytest

from cli.api.client import Api
from node.processes.sidecar import app_checks
from tests.support.api.http_api import serving
from tests.support.promises import PATIENCE_S, wait_until


async def test_a_restart_makes_an_expired_check_pass_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app_checks, "INTERVAL_S", 3600.0)
    async with serving(tmp_path) as node:
        api = Api(node.url)
        await node.put("/v1/agent/service/register", {"Name": "edge"})
        await asyncio.to_thread(app_checks.register_check, api, "edge")
        await node.put("/v1/agent/check/fail/service:edge")
        await asyncio.to_thread(app_checks.register_check, api, "edge")

        def is_passing() -> bool:
            return api.get("/v1/agent/checks").json()["service:edge"]["Status"] == "passing"

        assert not await asyncio.to_thread(is_passing)
        refresher = asyncio.create_task(app_checks.keep_passing(api, "edge"))
        try:
            assert await asyncio.to_thread(wait_until, is_passing, PATIENCE_S)
        finally:
            refresher.cancel()
