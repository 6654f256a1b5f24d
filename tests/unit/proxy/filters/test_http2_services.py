"""Services that speak HTTP/2 behave alike for ingress clients of either version."""

import asyncio

import pytest

from tests.support.promises import eventually
from tests.support.sidecars.agentless import hang_up
from tests.unit.proxy.filters.stage import INGRESS, RESET, stage

either_client = pytest.mark.parametrize("case", [(INGRESS, "http", "http2"), (INGRESS, "http2", "http2")])


@either_client
async def test_a_reset_is_retried_on_the_only_instance(case) -> None:
    async with stage(case) as s:
        await s.route(NumRetries=2, RetryOn=["reset"])
        s.server.statuses = [RESET, RESET]
        assert (await s.request(body=b"x")).status == 200
        assert len(s.server.seen) == 3


@either_client
async def test_requests_share_the_one_connection_that_max_connections_allows(case) -> None:
    async with stage(case) as s:
        await s.route(config={"limits": {"max_connections": 1}})
        s.server.open.clear()
        requests = asyncio.gather(*(s.request() for _ in range(3)))
        await eventually(lambda: len(s.server.seen) == 3)
        s.server.open.set()
        assert [one.status for one in await requests] == [200] * 3


async def test_a_translated_response_has_a_reason_phrase() -> None:
    async with stage((INGRESS, "http", "http2")) as s:
        reader, writer = await asyncio.open_connection("127.0.0.1", s.port)
        writer.write(b"GET /a HTTP/1.1\r\nHost: api\r\n\r\n")
        assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        await hang_up(writer)
