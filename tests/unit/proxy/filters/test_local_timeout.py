"""``LocalRequestTimeoutMs`` on connections that were opened before it was set."""

import asyncio

import pytest
from msgspec.structs import replace

from tests.unit.proxy.filters.stage import EGRESS, SIDECAR, stage


@pytest.mark.parametrize("version", ["http", "http2"])
@pytest.mark.parametrize("role", [SIDECAR, EGRESS])
async def test_a_changed_timeout_applies_to_open_connections(role, version) -> None:
    async with stage((role, version, version)) as s:
        assert (await s.request()).status == 200
        config = {"local_request_timeout_ms": 20}
        if role == EGRESS:
            await s.policy(config=config)
        else:
            await s.callee.push(self=replace(s.callee.sidecar.config.self, config=config))
        s.server.open.clear()
        assert (await asyncio.wait_for(s.request(), 5)).status == 504
