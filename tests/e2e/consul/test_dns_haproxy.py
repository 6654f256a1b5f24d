"""Unmodified HAProxy load-balances across instances that it discovers through SRV records."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web

from cli.local.cluster.ports import free_ports
from node.api.dns.server import DnsServer
from tests.support.api.http_api import Node, serving
from tests.support.consul.haproxy import CONFIG, until_served_by
from tests.support.nodes.processes import need

pytestmark = pytest.mark.external


async def app(name: str) -> tuple[web.AppRunner, int]:
    async def handle(request: web.Request) -> web.Response:
        return web.Response(text=name)

    made = web.Application()
    made.router.add_get("/", handle)
    runner = web.AppRunner(made)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    return runner, runner.addresses[0][1]


async def register(node: Node, name: str, port: int) -> None:
    body = {"Name": "web", "ID": name, "Port": port, "Check": {"TTL": "60s", "Status": "passing"}}
    await node.put("/v1/agent/service/register", body)


async def test_haproxy_follows_the_catalog(tmp_path: Path) -> None:
    need("haproxy")
    front = free_ports(23000, 1)[0]
    url = f"http://127.0.0.1:{front}/"
    one, port_one = await app("one")
    two, port_two = await app("two")
    async with serving(tmp_path) as node:
        dns = DnsServer(node.backend, node.agent)
        await dns.start("127.0.0.1", 0)
        (tmp_path / "haproxy.cfg").write_text(CONFIG.format(dns=dns.port, front=front))
        haproxy = await asyncio.create_subprocess_exec("haproxy", "-db", "-f", str(tmp_path / "haproxy.cfg"))
        try:
            await register(node, "one", port_one)
            await until_served_by(url, {"one"})
            await register(node, "two", port_two)
            await until_served_by(url, {"one", "two"})
            await node.put("/v1/agent/check/fail/service:one")
            await until_served_by(url, {"two"})
        finally:
            haproxy.kill()
            await haproxy.wait()
            await dns.stop()
    await one.cleanup()
    await two.cleanup()
