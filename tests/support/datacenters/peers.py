"""Services, entries and calls in peered clusters."""

import asyncio
from contextlib import suppress
from typing import Any

import grpc.aio
from dnslib import DNSRecord

from tests.support.apps.grpc_echo import UNARY
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.small_mesh import poll


async def set_entry(cluster: Datacenter, kind: str, name: str, **fields: Any) -> None:
    await cluster.put("/v1/config", {"Kind": f"service-{kind}", "Name": name, **fields})


async def grpc_versions(port: int) -> set[bytes]:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        with suppress(grpc.aio.AioRpcError):
            return {await channel.unary_unary(UNARY)(b"") for _ in range(40)}
    return set()


async def why(cluster: Datacenter, source: str, destination: str, cause: str) -> str:
    """Wait until ``why`` reports a cause, and return its text and remedy."""
    path = f"/v1/mesh/why?source={source}&destination={destination}"
    result = await poll(lambda: cluster.get(path), lambda result: result["Cause"] == cause)
    return f"{result['Text']}. {result['Remedy']}"


async def resolve(cluster: Datacenter, name: str) -> list[str]:
    port = cluster.config.node("server-1").dns_port
    reply = await asyncio.to_thread(DNSRecord.question(name).send, "127.0.0.1", port, timeout=5)
    return [str(record.rdata) for record in DNSRecord.parse(reply).rr]


async def register(cluster: Datacenter, service: str, address: str, **fields: Any) -> None:
    check = {"CheckID": service, "ServiceID": service, "Name": "up", "Status": "passing", "Output": "private"}
    body = {"Node": f"{service}-host", "Address": address, "Service": {"Service": service, "Port": 80, **fields}}
    await cluster.put("/v1/catalog/register", {**body, "Check": check})


async def addresses(cluster: Datacenter, service: str, peer_name: str, **options: Any) -> list[str] | str:
    response = await cluster.request("GET", f"/v1/health/service/{service}?peer={peer_name}", **options)
    return [row["Node"]["Address"] for row in response.json()] if response.status == 200 else response.text
