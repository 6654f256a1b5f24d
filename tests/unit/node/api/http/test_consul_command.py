"""Requests as Consul's CLI sends them."""

from pathlib import Path

from tests.support.api.http_api import serving


async def test_members_of_all_segments_are_listed(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        assert await node.get("/v1/agent/members?segment=_all") == await node.get("/v1/agent/members")


async def test_a_snapshot_reports_its_log_index(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, node.http.get(node.url + "/v1/snapshot") as answer:
        assert answer.headers["X-Consul-Index"] == str(node.backend.machine.store.index)
        await answer.read()
