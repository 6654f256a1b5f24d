"""A change of the default intention policy reaches the proxies that are draining."""

import asyncio
from contextlib import aclosing
from pathlib import Path

from node.backend.acl.access_control import without_acls
from raftstate.model.proxy.sidecar_headers import ENVOY
from tests.support.api.http_api import serving
from tests.support.promises import PATIENCE_S


async def test_a_replaced_process_gets_the_new_default_without_a_heartbeat(tmp_path: Path) -> None:
    async with serving(tmp_path, default_allow=True, heartbeat_s=1e6) as node:
        await node.put("/v1/agent/service/register", {"Name": "db", "Port": 80, "Connect": {"SidecarService": {}}})
        streams = node.agent.streams
        async with (
            streams.open_draining("db-sidecar-proxy", ENVOY, authorizer=without_acls) as feed,
            aclosing(feed.updates()) as updates,
        ):
            assert (await anext(updates)).default_allow is True
            pending = asyncio.ensure_future(anext(updates))
            await node.get("/v1/agent/services")
            assert not pending.done()
            node.agent.options.default_allow = False
            streams.refresh()
            assert (await asyncio.wait_for(pending, PATIENCE_S)).default_allow is False
