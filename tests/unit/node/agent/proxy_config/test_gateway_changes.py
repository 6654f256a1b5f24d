"""One change among a gateway's routes, certificates or external services costs the same however many there are."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from node.agent.proxy_config.cache.files import CacheFiles
from node.api.http.writes.certificate_keys import with_sealed_keys
from node.backend.interface import ViewEvent
from node.backend.state_reads import live_views
from node.errors import Unsupported
from raftstate.model.proxy.plan import Plan, RouterNode
from raftstate.model.proxy.sidecar import SidecarUpdate, SidecarUpstream
from raftstate.model.proxy.sidecar_changes import DeltaDecoder, certificates_of
from raftstate.model.rows.catalog import Node as Host
from raftstate.model.rows.catalog import ServiceInstance, ServiceProxy
from raftstate.state import commands as c
from tests.support.api.http_api import Node, serving
from tests.support.gateways.ingress import certificate_for
from tests.support.promises import PATIENCE_S
from tests.support.state.large_entries import HTTP, Body, batch_of, entry, gateway, route
from tests.support.timing.work import counted

FEW, MANY = 20, 200
TRIES = 3
"""The cheapest of these counts: the agent's timers may run during the others."""
RELEASE_0_3 = {"X-Lictor-Changes": "1", "X-Lictor-Gateways": "1"}
CURRENT = {**RELEASE_0_3, "X-Lictor-Routes": "1"}


class Stream:
    """A gateway's end of its configuration stream."""

    def __init__(self, node: Node, lines: AsyncIterator[bytes]) -> None:
        self.node, self._lines = node, lines
        self.known = SidecarUpdate(0)
        self.bytes = 0
        self._delta_decoder = DeltaDecoder()

    @property
    def listener(self) -> SidecarUpstream:
        return (self.known.upstreams or (SidecarUpstream("", "", "", 0),))[0]

    @property
    def plan(self) -> Plan:
        return self.listener.plan or Plan("")

    async def write(self, *bodies: Body) -> None:
        (await self.node.backend.apply(await with_sealed_keys(self.node.backend, batch_of(bodies)))).unwrap()

    async def register(self, row: ServiceInstance) -> None:
        (await self.node.backend.apply(c.CatalogRegister(Host("other", "10.0.0.2"), row))).unwrap()

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                line = await anext(self._lines)
                self.bytes += len(line)
                update = self._delta_decoder.apply_delta(msgspec.json.decode(line, type=SidecarUpdate))
                sections = msgspec.structs.asdict(update).items()
                self.known = msgspec.structs.replace(self.known, **{k: v for k, v in sections if v is not None})


@asynccontextmanager
async def streaming(node: Node, kind: str, headers: Mapping[str, str] = CURRENT) -> AsyncIterator[Stream]:
    await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": kind, "Port": 8443})
    proxy = {"DestinationServiceName": "edge", "DestinationServiceID": "edge"}
    body = {"Name": "edge-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy}
    response = await node.stream("/v1/agent/connect/proxy/edge-sidecar-proxy/stream", body, **headers)

    async def lines() -> Any:
        rest = b""
        async for chunk in response.content.iter_any():
            *whole, rest = (rest + chunk).split(b"\n")
            for line in whole:
                yield line

    async with aclosing(lines()) as each:
        yield Stream(node, each)


def to_service(number: int) -> Body:
    return route(f"r{number}", Hostnames=[f"h{number}.example"], Rules=[{"Services": [{"Name": f"s{number}"}]}])


def instance_of(service: str) -> ServiceInstance:
    proxy = ServiceProxy(service, f"{service}-1")
    return ServiceInstance("other", f"{service}-proxy", "proxy", kind="connect-proxy", port=9000, proxy=proxy)


def certificate(name: str) -> Body:
    made = certificate_for(f"{name}.example")
    return entry("inline-certificate", name, Certificate=made.certificate, PrivateKey=made.private_key)


Change = Callable[[int], Awaitable[None]]
"""Makes the change with this number, and waits until the gateway has it."""


async def with_routes(stream: Stream, count: int) -> None:
    await stream.write(HTTP, gateway(), *map(to_service, range(count)))
    await stream.until(lambda: len(stream.plan.http_routes) == count)


async def new_instance(stream: Stream, count: int) -> Change:
    async def change(n: int) -> None:
        await stream.register(instance_of(f"s{n}"))
        await stream.until(lambda: stream.listener.targets[f"s{n}.default.default.dc1"])

    await with_routes(stream, count)
    return change


async def new_route(stream: Stream, count: int) -> Change:
    async def change(n: int) -> None:
        await stream.write(to_service(count + n))
        await stream.until(lambda: f"r{count + n}" in stream.plan.http_routes)

    await with_routes(stream, count)
    return change


async def new_resolver(stream: Stream, count: int) -> Change:
    async def change(n: int) -> None:
        await stream.write(entry("service-resolver", f"s{n}", Redirect={"Service": "moved"}))
        await stream.until(lambda: stream.plan.start_nodes[f"s{n}"] == "resolver:moved.default.default.dc1")
        assert f"s{n}.default.default.dc1" not in stream.listener.targets

    await with_routes(stream, count)
    return change


async def renewed_certificate(stream: Stream, count: int) -> Change:
    renewed = [certificate(f"c{n}") for n in range(TRIES)]

    async def change(n: int) -> None:
        await stream.write(renewed[n])
        await stream.until(
            lambda: certificates_of(stream.listener.listener)[n].certificate == renewed[n]["Certificate"]
        )

    names = [f"c{n}" for n in range(count)]
    tls = {"Certificates": [{"Kind": "inline-certificate", "Name": name} for name in names]}
    await stream.write(*map(certificate, names), gateway(TLS=tls))
    await stream.until(lambda: len(certificates_of(stream.listener.listener)) == count)
    return change


async def new_external_service(stream: Stream, count: int) -> Change:
    async def add(numbers: range) -> None:
        for n in numbers:
            await stream.register(ServiceInstance("other", f"x{n}", f"x{n}", port=30000 + n))
        await stream.until(lambda: len(stream.known.external or ()) == numbers.stop)

    await stream.write(entry("terminating-gateway", "edge", Services=[{"Name": "*"}]))
    await add(range(count))
    return lambda n: add(range(count + n, count + n + 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    "prepare", [new_instance, new_route, new_resolver, renewed_certificate, new_external_service]
)
async def test_one_change_costs_server_agent_and_stream_the_same(
    tmp_path: Path, prepare: Callable[[Stream, int], Awaitable[Change]], monkeypatch: pytest.MonkeyPatch
) -> None:
    kind = "terminating-gateway" if prepare is new_external_service else "api-gateway"
    monkeypatch.setattr(CacheFiles, "put", lambda *_, **__: None)  # they are written later, in the background
    calls, sent = {}, {}
    for count in (FEW, MANY):
        async with serving(tmp_path / str(count)) as node, streaming(node, kind) as stream:
            change, costs = await prepare(stream, count), []
            for number in range(TRIES):
                stream.bytes = 0
                with counted() as work:
                    await change(number)
                costs.append((work.calls, stream.bytes))
            calls[count], sent[count] = map(min, zip(*costs, strict=True))
    assert calls[MANY] - calls[FEW] < MANY - FEW, "not even one call for each of the others"
    assert sent[MANY] - sent[FEW] < MANY - FEW


def routed_hosts(plan: Plan) -> int:
    router = plan.nodes.get(plan.start)
    return len(router.routes) - 1 if isinstance(router, RouterNode) else 0


async def test_a_gateway_of_the_last_release_gets_one_router_and_whole_sections(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, streaming(node, "api-gateway", RELEASE_0_3) as stream:
        for count in (1, 2):
            await stream.write(HTTP, gateway(), to_service(count))
            await stream.until(lambda count=count: routed_hosts(stream.plan) == count)  # type: ignore[misc]
        assert not stream.plan.http_routes
        await stream.register(instance_of("s2"))
        await stream.until(lambda: stream.listener.targets["s2.default.default.dc1"])


async def test_an_agent_follows_servers_of_the_last_release_until_they_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live_views, "UNSUPPORTED_RETRY_S", 0.05)
    async with serving(tmp_path) as node:
        subscribe = node.backend.subscribe

        def older(name: str, params: Mapping[str, Any] | None = None) -> AsyncIterator[ViewEvent]:
            if name == "gateway.plan":
                raise Unsupported(f"unknown query {name!r}")
            return subscribe(name, params)

        async with streaming(node, "api-gateway") as stream:
            with monkeypatch.context() as patch:
                patch.setattr(node.backend, "subscribe", older)
                await stream.write(HTTP, gateway(), to_service(1))
                await stream.until(lambda: routed_hosts(stream.plan) == 1)
            await stream.until(lambda: stream.plan.http_routes)
            assert routed_hosts(stream.plan) == 0


async def test_changes_that_send_nothing_do_not_postpone_the_heartbeat(tmp_path: Path) -> None:
    async with serving(tmp_path, heartbeat_s=0.2) as node, streaming(node, "api-gateway") as stream:
        await stream.until(lambda: stream.known.upstreams is not None)
        version = stream.known.version
        heartbeats = asyncio.ensure_future(stream.until(lambda: stream.known.version >= version + 5))
        while not heartbeats.done():
            node.agent.streams.refresh()
            await asyncio.sleep(0)
        await heartbeats
