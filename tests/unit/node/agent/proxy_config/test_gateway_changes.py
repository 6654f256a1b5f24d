"""One change among a gateway's routes, certificates or external services costs the same however many there are."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from node.agent.proxy_config.cache.files import CacheFiles
from raftstate.model.proxy.sidecar_changes import certificates_of
from raftstate.model.rows.catalog import ServiceInstance, ServiceProxy
from tests.support.api.http_api import serving
from tests.support.gateways.config_stream import Stream, streaming
from tests.support.gateways.ingress import certificate_for
from tests.support.state.large_entries import HTTP, Body, entry, gateway, route
from tests.support.timing.work import counted

FEW, MANY = 20, 200
TRIES = 3
"""The cheapest of these counts: the agent's timers may run during the others."""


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


async def test_changes_that_send_nothing_do_not_postpone_the_heartbeat(tmp_path: Path) -> None:
    async with serving(tmp_path, heartbeat_s=0.2) as node, streaming(node, "api-gateway") as stream:
        await stream.until(lambda: stream.known.upstreams is not None)
        version = stream.known.version
        heartbeats = asyncio.ensure_future(stream.until(lambda: stream.known.version >= version + 5))
        while not heartbeats.done():
            node.agent.streams.refresh()
            await asyncio.sleep(0)
        await heartbeats


async def test_a_gateway_follows_the_destinations_under_its_wildcards_that_it_does_not_serve(tmp_path: Path) -> None:
    def destination(name: str, host: str) -> Body:
        return entry("service-defaults", name, Destination={"Addresses": [host], "Port": 443})

    def owners() -> dict[str, list[tuple[str, int]]]:
        services = stream.known.external or ()
        return {one.name: [(owner.name, len(owner.intentions)) for owner in one.unlinked_owners] for one in services}

    async with serving(tmp_path) as node, streaming(node, "terminating-gateway") as stream:
        hosts = {"sites": "*.example.com", "admin": "admin.example.com", "elsewhere": "admin.example.org"}
        await stream.write(*map(destination, hosts, hosts.values(), strict=False))
        await stream.write(entry("terminating-gateway", "edge", Services=[{"Name": "sites"}]))
        await stream.until(owners)
        assert owners() == {"sites": [("admin", 0)]}
        await node.put("/v1/connect/intentions/exact?source=web&destination=admin", {"Action": "allow"})
        await stream.until(lambda: owners() == {"sites": [("admin", 1)]})
        await stream.write(destination("elsewhere", "*.eu.example.com"))
        await stream.until(lambda: owners() == {"sites": [("admin", 1), ("elsewhere", 0)]})
        await stream.write(entry("terminating-gateway", "edge", Services=[{"Name": "sites"}, {"Name": "admin"}]))
        await stream.until(lambda: owners() == {"admin": [], "sites": [("elsewhere", 0)]})
