"""A change of the app's registered address, on connections that were opened before it."""

import asyncio

import pytest
from msgspec.structs import replace

from tests.support.promises import eventually
from tests.unit.proxy.filters.stage import SIDECAR, Server, stage


@pytest.mark.parametrize("in_flight", [False, True])
@pytest.mark.parametrize("version", ["http", "http2"])
async def test_new_requests_go_to_the_new_port(version, in_flight) -> None:
    async with stage((SIDECAR, version, version)) as s:
        moved = Server(version)
        moved.open.set()
        port = (await s.mesh.app(moved.serve)).port
        if in_flight:
            s.server.open.clear()
        first = asyncio.create_task(s.request())
        await eventually(lambda: bool(s.server.seen) if in_flight else first.done())
        await s.callee.push(self=replace(s.callee.sidecar.config.self, local_port=port))
        s.server.open.set()
        assert (await first).status == 200
        assert (await s.request(body=b"x")).status == 200
        assert (len(s.server.seen), len(moved.seen)) == (1, 1)
