"""The aliases that an agent resolves for a transparent proxy lead to the instances that were named."""

import asyncio
import base64
import socket
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from dnslib import DNSRecord

from proxy.listeners.preread import AcceptedSocket
from raftstate.model.proxy.transparent import AMBIGUOUS, alias_address, upstream_name
from tests.support.nodes.federation import Datacenter, federation
from tests.support.nodes.small_mesh import poll
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import naming
from tests.support.sidecars.linked_mesh import Connection, Workload, allow

pytestmark = pytest.mark.slow

SECRET = "5f0f3c1e-7a51-4c0e-9d55-0a8d6f1b2c3d"


async def resolve(datacenter: Datacenter, name: str) -> list[str]:
    """Return the upstream that each address of a name stands for, or else the address."""
    query = base64.b64encode(DNSRecord.question(name).pack()).decode()
    response = await datacenter.put("/v1/agent/connect/dns/web-1-sidecar-proxy?aliases", {"Message": query})
    upstreams = {alias_address(item): item for item in response["Upstreams"]}
    addresses = (str(record.rdata) for record in DNSRecord.parse(base64.b64decode(response["Message"])).rr)
    return sorted(upstreams.get(address, address) for address in addresses)


async def replies(caller: Workload, upstream: str) -> set[str]:
    """Return the replies to several connections, as if they had been intercepted."""
    found = set()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        for _ in range(6):
            connection = Connection(*await asyncio.open_connection(*listener.getsockname()))
            sock, peer = listener.accept()
            sock.setblocking(False)
            accepted = AcceptedSocket(sock.detach(), peer)
            caller.runner.sidecar.roles.transparent.listener._to_upstream(upstream, accepted, "")
            found.add(await connection.ask())
            connection.writer.close()
    return found


async def test_instances_in_both_datacenters(tmp_path: Path) -> None:
    async with federation(tmp_path, clients=1, acl=True) as linked, AsyncExitStack() as stack:
        dc1, dc2 = linked["dc1"], linked["dc2"]
        transparent = {"Mode": "transparent", "TransparentProxy": {"OutboundListenerPort": free_ports(1)[0]}}
        await dc1.put("/v1/config", {"Kind": "service-defaults", "Name": "web", **transparent})
        for datacenter in (dc1, dc2):
            await datacenter.put("/v1/acl/token", {"SecretID": SECRET, "ServiceIdentities": [{"ServiceName": "dns"}]})
            await allow(datacenter, "web", "db")
        query = {"Service": "db", "Tags": ["far"], "Failover": {"NearestN": 1}}
        await dc1.request("POST", "/v1/query", {"Name": "far", "Token": SECRET, "Service": query})
        web = await Workload(stack, dc1, "web").start()
        places = (dc1, "server-1"), (dc1, "client-1"), (dc2, "server-1"), (dc2, "client-1")
        servers = [
            await Workload(stack, datacenter, "db", node).start(handler=naming(f"{node}.{datacenter.name}"))
            for datacenter, node in places
        ]  # all have the ID db-1
        for (datacenter, node), server in zip(places, servers, strict=True):
            body = {
                "Name": "db",
                "ID": "db-1",
                "Port": server.app.port,
                "Tags": [node, "far" if server is servers[-1] else "near"],
            }
            await datacenter.put("/v1/agent/service/register", body, node=node)
        # The DNS token can read nothing yet.
        assert await poll(lambda: resolve(dc1, "far.query.consul")) == ["db@dc2.virtual/db-1@client-1"]
        await dc1.put("/v1/agent/token/dns", {"Token": SECRET})
        await dc2.put("/v1/catalog/register", {"Node": "n", "Address": "192.0.2.1", "Service": {"Service": "plain"}})
        await poll(lambda: resolve(dc1, "plain.service.dc2.consul"), lambda found: found == ["192.0.2.1"])
        assert await resolve(dc1, "db.service.dc2.dc.consul") == ["db@dc2.virtual"]
        both = {"server-1.dc2", "client-1.dc2"}
        await poll(lambda: replies(web, "db@dc2.virtual"), lambda found: found == both)

        subsets = {"none": {"Filter": "Service.Meta.version == none"}}
        resolver = {"Kind": "service-resolver", "Name": "db", "DefaultSubset": "none", "Subsets": subsets}
        await dc1.put("/v1/config", resolver)
        for datacenter, node in places:
            name = f"{node}.db.service.{datacenter.name}.consul"
            (upstream,) = await poll(lambda name=name: resolve(dc1, name))
            assert await replies(web, upstream) == {f"{node}.{datacenter.name}"}
        assert await replies(web, upstream_name("db", AMBIGUOUS)) == {""}

        for (_, node), server in zip(places[2:], servers[2:], strict=True):
            await server.stop()
            await dc2.put("/v1/agent/service/deregister/db-1-sidecar-proxy", node=node)
        await poll(lambda: dc2.get("/v1/catalog/connect/db"), lambda rows: not rows)
        assert await resolve(dc1, "db.service.dc2.consul") == ["db@dc2.virtual"]
