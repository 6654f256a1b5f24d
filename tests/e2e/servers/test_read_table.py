"""Every source of a read, with every consistency mode: plain, blocking, under ACLs, and during an outage."""

import asyncio
import itertools
import uuid
from collections.abc import AsyncIterator
from typing import NamedTuple

import aiohttp
import pytest
import pytest_asyncio

from raftstate.state.result import SMALL_ROWS_MAX
from tests.support.nodes.federation import Datacenter, Federation, Response
from tests.support.nodes.peering import clusters, export, peer
from tests.support.promises import PATIENCE_S, eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")
SOURCES = ("leader", "follower", "agent", "datacenter", "peer")
CONSISTENCY = {"": "leader", "consistent": "consistent", "stale": "stale", "max_stale=1h": "stale", "cached": "stale"}
TABLE = list(itertools.product(SOURCES, CONSISTENCY))
every_read = pytest.mark.parametrize(("source", "mode"), TABLE)
READ_ALL = 'service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }'


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory) -> AsyncIterator[Federation]:
    home = {"servers": 3, "clients": 1, "acl": True, "has_key": True}
    other = {"name": "dc2", "acl": True, "has_key": True, "join": "home"}
    async with clusters(tmp_path_factory.mktemp("reads"), home=home, datacenter=other, peer={}) as made:
        await made["home"].wait_for_links({"dc2": "up"})
        await peer(made["home"], made["peer"], "home", "shop")
        await export(made["peer"], home=["*"])
        yield made


class Read(NamedTuple):
    """A read of a service of its own, with a token of its own."""

    url: str
    service: str
    owner: Datacenter
    issuer: Datacenter
    policy: str
    token: str

    async def get(self, query="", headers=None) -> Response:
        headers = {"X-Consul-Token": self.token} | (headers or {})
        timeout = aiohttp.ClientTimeout(total=PATIENCE_S)
        async with aiohttp.ClientSession(timeout=timeout) as http, http.get(self.url + query, headers=headers) as got:
            return Response(got.status, got.headers, await got.read())

    async def ports(self):
        return ports_of(await self.get())

    async def known_leader(self):
        return (await self.get()).headers["X-Consul-KnownLeader"]

    async def set_port(self, port):
        service = {"Service": self.service, "Port": port}
        await self.owner.put("/v1/catalog/register", {"Node": self.service, "Address": "::1", "Service": service})

    async def revoke(self):
        await self.issuer.put(f"/v1/acl/policy/{self.policy}", {"Name": self.service, "Rules": ""})


def ports_of(response):
    return [row["Service"]["Port"] for row in response.json()] if response.status == 200 else response.status


async def prepare(fed, source, mode) -> Read:
    home = fed["home"]
    leader = (await home.leader()).node.name
    node = {"leader": leader, "follower": min(home.servers.keys() - {leader})}.get(source, "client-1")
    place = {"datacenter": "dc=dc2", "peer": "peer=shop"}.get(source, "")
    service = uuid.uuid4().hex
    issuer = fed[source] if source == "datacenter" else home
    policy = (await issuer.put("/v1/acl/policy", {"Name": service, "Rules": READ_ALL}))["ID"]
    token = (await issuer.put("/v1/acl/token", {"Policies": [{"ID": policy}]}))["SecretID"]
    url = f"http://{home.config.node(node).http_endpoint}/v1/health/service/{service}?{place}&{mode}&"
    read = Read(url, service, fed.datacenters.get(source, home), issuer, policy, token)
    await read.set_port(1)
    await eventually(read.ports, equals=[1])
    return read


@every_read
async def test_a_read_reports_its_consistency_and_keeps_it(fed, source, mode):
    read = await prepare(fed, source, mode)
    expected = "stale" if (source, mode) == ("peer", "") else CONSISTENCY[mode]
    await eventually(read.known_leader, equals="true")  # an agent learns it from a heartbeat
    headers = (await read.get()).headers
    assert headers["X-Consul-Effective-Consistency"] == expected
    assert headers.get("X-Cache") == ("HIT" if mode == "cached" else None)
    await read.set_port(2)
    if expected == "stale":
        await eventually(read.ports, equals=[2])
    assert await read.ports() == [2]


@every_read
async def test_a_blocking_read_ends_with_its_timeout_or_a_change(fed, source, mode):
    read = await prepare(fed, source, mode)
    index = (await read.get()).headers["X-Consul-Index"]
    ways = ({}, {"Connection": "close"})  # parked, and waiting in aiohttp's task
    waiting = [asyncio.create_task(read.get(f"index={index}", headers)) for headers in ways]
    for headers in ways:
        assert (await read.get(f"index={index}&wait=20ms", headers)).headers["X-Consul-Index"] == index
    assert not any(task.done() for task in waiting)
    await read.set_port(2)
    assert [ports_of(await task) for task in waiting] == [[2], [2]]


@every_read
async def test_a_token_that_loses_its_permissions_gets_no_later_rows(fed, source, mode):
    read = await prepare(fed, source, mode)
    index = (await read.get()).headers["X-Consul-Index"]
    waiting = asyncio.create_task(read.get(f"index={index}"))
    await read.revoke()
    await eventually(read.ports, equals=[])
    await read.set_port(2)
    assert ports_of(await waiting) == []
    assert (await read.get()).headers["X-Consul-Results-Filtered-By-ACLs"] == "true"
    assert await read._replace(token=str(uuid.uuid4())).ports() == 403


@pytest.mark.parametrize("source", SOURCES)
async def test_a_cached_read_that_must_be_revalidated_is_current(fed, source):
    read = await prepare(fed, source, "cached")
    await read.set_port(2)
    response = await read.get(headers={"Cache-Control": "must-revalidate"})
    assert (ports_of(response), response.headers["X-Cache"]) == ([2], "MISS")


@pytest.mark.parametrize("source", SOURCES)
async def test_a_large_result_is_complete_in_every_mode(fed, source):
    read = await prepare(fed, source, "")
    services = ({"ID": f"i{number}", "Service": read.service, "Port": 1} for number in range(SMALL_ROWS_MAX))
    operations = [{"Service": {"Verb": "set", "Node": read.service, "Service": service}} for service in services]
    await read.owner.put("/v1/txn", operations)
    for mode in CONSISTENCY:
        await eventually(read._replace(url=read.url + mode).ports, equals=[1] * (SMALL_ROWS_MAX + 1))


@pytest.mark.slow
async def test_only_reads_that_accept_old_data_succeed_in_an_outage(fed):
    reads = {row: await prepare(fed, *row) for row in TABLE}
    for read in reads.values():
        assert await read.ports() == [1]  # an agent keeps what is read twice
    await fed["datacenter"].stop()
    await fed["peer"].stop()
    for server in fed["home"].servers.values():
        server.faults.block(fed["home"].servers)

    async def is_old(source):
        return int((await reads[source, "stale"].get()).headers["X-Consul-LastContact"]) > 1000

    await eventually(lambda: asyncio.gather(*map(is_old, SOURCES)), equals=[True] * len(SOURCES))
    expected = {row: [1] if CONSISTENCY[row[1]] == "stale" or row == ("peer", "") else 500 for row in TABLE}
    requests = {row: read.get() for row, read in reads.items()}
    for source in SOURCES:
        requests[source, "too stale"] = reads[source, ""].get("max_stale=1s")
        expected[source, "too stale"] = 500
        for directives, outcome in (("max-age=1", 500), ("max-age=1, stale-if-error=600", [1])):
            requests[source, directives] = reads[source, "cached"].get(headers={"Cache-Control": directives})
            expected[source, directives] = outcome
    responses = await asyncio.gather(*requests.values())
    assert dict(zip(requests, map(ports_of, responses), strict=True)) == expected
