"""Consul's limit of connections is named when it is near, and when newer versions respond with 429."""

from contextlib import AsyncExitStack

import pytest

from node.api.client.client import ApiClient
from node.errors import NoPath
from node.migration.clusters import Consul
from node.migration.connection_limit import limit_warnings
from node.migration.consul_client import ConsulClient
from node.migration.errors import MigrationError
from raftstate.model.rows.migration import ConsulServers
from tests.support.api.fake_agent import agent
from tests.support.consul.recorded import recorded_consul

SETTING = "limits.http_max_conns_per_client"
FULL = 429, b"Your IP is issuing too many concurrent connections, please rate limit your calls\n"


@pytest.mark.parametrize(("limit", "queries", "warns"), [(200, 180, False), (200, 181, True), (-1, 999, False)])
def test_the_check_compares_blocking_queries_with_the_limit(limit, queries, warns):
    with recorded_consul("with-mesh") as consul:
        consul["/v1/agent/self"]["DebugConfig"]["HTTPMaxConnsPerClient"] = limit
        consul["/v1/agent/metrics"]["Gauges"][0]["Value"] = queries
        assert any(SETTING in text for text in limit_warnings([ApiClient(consul.address)])) is warns


def test_blocked_metrics_cause_only_a_warning():
    with recorded_consul("with-mesh") as consul:
        consul.responses["/v1/agent/metrics"] = {"status": 403, "headers": {}, "body": "Endpoint is blocked"}
        (warning,) = limit_warnings([ApiClient(consul.address)])
    assert "Endpoint is blocked" in warning
    assert SETTING in warning


async def test_a_rejected_write_goes_to_the_next_server():
    warnings = []
    async with AsyncExitStack() as stack:
        full, free = (stack.enter_context(agent(script)) for script in (lambda *_: FULL, lambda *_: (200, b"true")))
        urls = f"http://{full.address}", f"http://{free.address}"
        client = ConsulClient("", "", warnings.append)
        stack.push_async_callback(client.close)
        assert (await client.request(ConsulServers(urls), "PUT", "/v1/kv/a", {}, b"1", 60)).body == b"true"
        assert [SETTING in text for text in warnings] == [True]
        with pytest.raises(NoPath, match=SETTING):
            await client.request(ConsulServers(urls[:1]), "PUT", "/v1/kv/a", {}, b"1", 60)


async def test_a_server_that_closes_its_only_connection_is_not_at_its_limit():
    async with AsyncExitStack() as stack:
        failing = stack.enter_context(agent(lambda *_: None))
        client = ConsulClient("", "", pytest.fail)
        stack.push_async_callback(client.close)
        with pytest.raises(NoPath):
            await client.request(ConsulServers((f"http://{failing.address}",)), "GET", "/v1/kv/a", {}, b"", 60)


def test_the_mirrors_error_names_the_limit():
    with agent(lambda *_: FULL) as full, pytest.raises(MigrationError, match=SETTING):
        Consul([ApiClient(full.address)]).api()
