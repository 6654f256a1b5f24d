"""Leaf certificates for services whose names are not valid in a SPIFFE id."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.http_api import serving


async def test_an_id_that_peers_may_reject_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with serving(tmp_path) as node:
        for service in ("web-1.api_x", "my service", "a~b"):
            leaf = await node.get(f"/v1/agent/connect/ca/leaf/{service}")
            assert leaf["Service"] == service
    told = [line for line in caplog.messages if "SPIFFE ID of" in line]
    assert ["'my service'" in told[0], "'a~b'" in told[1], len(told)] == [True, True, 2]
