"""A gateway is replaced under load, as by ``systemctl reload``, and traces incoming requests."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cli.api.client import Api
from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import Mirror, certificate_for, to_all
from tests.support.nodes.dev_agent import LICTOR, dev_agent
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually
from tests.support.system.managed import Managed
from tests.support.telemetry.otlp import Collector
from tests.support.telemetry.tracing import CALLERS, PARENT, TRACE, collecting

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with dev_agent(tmp_path_factory.mktemp("agent")) as address:
        yield address


class Edge:
    """A managed gateway, and its clients outside."""

    def __init__(self, gateway: Managed, url: str, collector: Collector) -> None:
        self.gateway, self.url, self.collector = gateway, url, collector
        self.answered = 0
        self.lost: list[str] = []

    async def call(self, client: aiohttp.ClientSession, **headers: str) -> int:
        """Post something, which clients don't repeat by themselves. Raises aiohttp.ClientError, TimeoutError."""
        async with client.post(self.url, data=b"order", headers=headers) as answer:
            assert answer.status != 200 or (await answer.json())["body"] == len(b"order")
            return answer.status

    async def keep_calling(self, *, reuse: bool) -> None:
        """Call again and again. ``reuse``: on connections that stay open, else on a new one each time."""
        async with outside(reuse=reuse) as client:
            while True:
                try:
                    status = await self.call(client)
                    self.answered += 1
                    if status != 200:
                        self.lost.append(f"{status}, {reuse=}")
                except (aiohttp.ClientError, TimeoutError) as error:
                    self.lost.append(f"{error!r}, {reuse=}")
                await asyncio.sleep(0.01)


def outside(*, reuse: bool) -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(ssl=False, force_close=not reuse)
    return aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(PATIENCE_S))


@pytest.fixture
async def edge(agent: str, tmp_path: Path) -> AsyncIterator[Edge]:
    """``https://`` in front of the service ``site``."""
    port, public = free_ports(2)
    certificate = certificate_for("127.0.0.1")
    pair = {"Certificate": certificate.certificate, "PrivateKey": certificate.private_key}
    shown = {"Certificates": [{"Kind": "inline-certificate", "Name": "site"}]}
    entries: list[dict[str, Any]] = [
        {"Kind": "inline-certificate", "Name": "site", **pair},
        {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "web", "Port": port, "TLS": shown}]},
        {"Kind": "http-route", "Name": "site", **to_all("site")},
        {"Kind": "service-intentions", "Name": "site", "Sources": [{"Name": "edge", "Action": "allow"}]},
    ]
    api = Api(agent)
    with serving_http(Mirror) as app:
        site = {"Name": "site", "Port": app, "Connect": {"SidecarService": {"Port": public}}}
        await asyncio.to_thread(api.put, "/v1/agent/service/register", site)
        for entry in entries:
            await asyncio.to_thread(api.put, "/v1/config", entry)
        async with collecting() as collector:
            tracing = ["-otlp-endpoint", collector.endpoint]
            commands = {"site": ["connect", "-sidecar-for", "site"], "edge": ["gateway", "edge", *tracing]}
            managed = {
                name: Managed(tmp_path, name, [*LICTOR, *words, "-http-addr", agent])
                for name, words in commands.items()
            }
            try:
                await asyncio.gather(*(one.start() for one in managed.values()))
                made = Edge(managed["edge"], f"https://127.0.0.1:{port}/", collector)
                async with asyncio.timeout(PATIENCE_S), outside(reuse=False) as client:
                    status = 0
                    while status != 200:
                        with suppress(aiohttp.ClientError):
                            status = await made.call(client)
                        await asyncio.sleep(0.05)
                yield made
            finally:
                await asyncio.gather(*(asyncio.to_thread(one.stop) for one in managed.values()))
                for one in managed.values():
                    print(f"--- {one.log.name}\n{one.log.read_text()[-4000:]}")


async def test_a_reload_loses_no_request(edge: Edge) -> None:
    calling = [asyncio.create_task(edge.keep_calling(reuse=reuse)) for reuse in (True, False)]
    try:
        for _ in range(2):
            before = edge.answered
            await eventually(lambda before=before: edge.answered > before + 10)  # type: ignore[misc]
            await edge.gateway.reload()
        before = edge.answered
        await eventually(lambda: edge.answered > before + 10)
    finally:
        for task in calling:
            task.cancel()
        await asyncio.gather(*calling, return_exceptions=True)
    assert len(set(edge.gateway.mains)) == 3
    assert edge.lost == []


async def test_a_gateway_joins_its_clients_traces(edge: Edge) -> None:
    async with outside(reuse=False) as client:
        assert await edge.call(client, traceparent=CALLERS) == 200
    await eventually(lambda: bool(edge.collector.of("edge")))
    (span,) = edge.collector.of("edge")
    assert (span.trace_id, span.parent_span_id) == (TRACE, PARENT)
    assert (span.values["lictor.destination"], span.values["http.response.status_code"]) == ("site", 200)
