"""A restarted agent configures starting sidecars and gateways from its cache while no server is reachable."""

import asyncio
import os
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from node.agent.proxy_config import feed
from node.agent.proxy_config.cache import files
from node.agent.proxy_config.cache.saved_view import ViewFile
from node.agent.proxy_config.upstream_feed import NOT_CACHED
from raftstate.model.proxy.sidecar import ListenerCertificate, SidecarUpdate, SidecarUpstream
from raftstate.model.proxy.sidecar_changes import DeltaDecoder
from raftstate.model.proxy.sidecar_headers import PROXY_HEADERS
from raftstate.model.rows.acme import AcmeCertificate, certificate_key_name
from raftstate.model.values.listener_name import listener_service
from raftstate.state import commands
from tests.support.api.http_api import Node
from tests.support.api.sidecar_cache import STARTING, Servers, agent, opened, section, sections, servers
from tests.support.gateways.ingress import certificate_for
from tests.support.promises import eventually

__all__ = ["servers"]  # fixtures

PAIR = {"source": "web", "destination": "edge"}


async def presents(stream: aiohttp.ClientResponse, *certificates: ListenerCertificate) -> None:
    """Wait until the listener has these certificates with their keys."""
    wanted = [one.private_key for one in certificates]
    while True:
        for listener in await section(stream, "Upstreams"):
            tls = listener["Listener"]["TLS"]
            if tls and [one["PrivateKey"] for one in tls["Certificates"]] == wanted:
                return


async def store(node: Node, servers: Servers, kind: str = "inline-certificate") -> ListenerCertificate:
    """Store a new certificate, and a gateway that names it."""
    made = certificate_for("shop.example")
    if kind == "inline-certificate":
        pem = {"Certificate": made.certificate, "PrivateKey": made.private_key}
        await node.put("/v1/config", {"Kind": kind, "Name": "site", **pem})
    else:
        await node.put("/v1/config", {"Kind": kind, "Name": "site", "Hosts": ["shop.example"], "TermsAgreed": True})
        sealed = servers.secrets.seal(certificate_key_name("site"), made.private_key)
        await servers.apply(commands.SetAcmeCertificate(AcmeCertificate("site", made.certificate, sealed)))
    tls = {"Certificates": [{"Kind": kind, "Name": "site"}]}
    listener = {"Name": "web", "Port": 8443, "Protocol": "http", "TLS": tls}
    await node.put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": [listener]})
    await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
    return made


async def run_once(node: Node, servers: Servers, kind: str = "inline-certificate") -> ListenerCertificate:
    """Let a gateway get its configuration, and kill it."""
    made = await store(node, servers, kind)
    await node.put("/v1/connect/intentions/exact", {"Action": "allow"}, params=PAIR)
    stream = await opened(node, **STARTING)
    await presents(stream, made)
    await eventually(lambda: node.agent.leaves.cached("edge", "edge"))
    await sections(stream, 2)
    stream.close()
    await eventually(lambda: not len(node.agent.streams))
    return made


def cached(directory: Path) -> list[Path]:
    return list((directory / "agent" / "cache").glob("*/*.cache"))


def has_key(directory: Path, certificate: ListenerCertificate) -> bool:
    try:
        return any(certificate.private_key.encode() in file.read_bytes() for file in cached(directory))
    except FileNotFoundError:
        return has_key(directory, certificate)


@pytest.mark.parametrize("is_behind", [False, True])
@pytest.mark.parametrize("kind", ["inline-certificate", "acme-certificate"])
async def test_a_gateway_starts_with_its_key_and_follows_the_servers_once_they_are_back(
    tmp_path: Path, servers: Servers, kind: str, is_behind: bool
) -> None:
    async with agent(tmp_path, servers) as node:
        first = await run_once(node, servers, kind)
    assert {file.stat().st_mode & 0o777 for file in cached(tmp_path)} == {0o600}
    servers.stop()
    servers.is_behind = is_behind
    async with agent(tmp_path, servers) as node:
        assert (await node.get("/v1/agent/connect/startup/edge"))["GatewayKind"] == "api-gateway"
        stream = await opened(node, **STARTING)
        await presents(stream, first)
        servers.resume()
        second = await store(node, servers, kind)
        await presents(stream, second)
        await eventually(lambda: has_key(tmp_path, second) and not has_key(tmp_path, first))


async def test_an_intention_deleted_while_the_sidecar_was_down_stays_deleted(
    tmp_path: Path, servers: Servers
) -> None:
    async with agent(tmp_path, servers) as node:
        await run_once(node, servers)
        async with node.http.delete(f"{node.url}/v1/connect/intentions/exact", params=PAIR) as response:
            assert response.status == 200
        match = {"by": "destination", "name": "edge", "instance": "edge"}
        await eventually(lambda: node.agent.cache.rows("intentions.match", match) == [])
    servers.stop()
    async with agent(tmp_path, servers) as node:
        assert await section(await opened(node, **STARTING), "Intentions") == []


async def test_a_running_sidecar_gets_nothing_from_the_files(tmp_path: Path, servers: Servers) -> None:
    """It may know more than they do."""
    async with agent(tmp_path, servers) as node:
        await run_once(node, servers)
    servers.stop()
    async with agent(tmp_path, servers) as node:
        assert not await sections(await opened(node)) & {"Intentions", "Upstreams"}


async def test_a_running_sidecar_gets_nothing_older_than_the_files(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers) as node:
        await run_once(node, servers)
    servers.stop()
    servers.is_behind = True
    async with agent(tmp_path, servers) as node:
        stream = await opened(node)
        assert "Intentions" not in await sections(stream)
        servers.resume()
        assert len(await section(stream, "Intentions")) == 1


async def test_keys_are_removed_when_they_are_no_longer_needed(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers, cache_retention_s=0.1) as node:
        made = await run_once(node, servers)
        await eventually(lambda: has_key(tmp_path, made))
        stream = await opened(node)
        plain = {"Name": "web", "Port": 8080, "Protocol": "http"}
        await node.put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": [plain]})
        await eventually(lambda: not has_key(tmp_path, made))
        made = await store(node, servers)
        await presents(stream, made)
        await eventually(lambda: has_key(tmp_path, made))
        await node.put("/v1/config", {"Kind": "mesh", "DrainTimeout": "0s"})
        await node.put("/v1/agent/service/deregister/edge")
        await eventually(lambda: not cached(tmp_path))


async def test_a_process_that_takes_over_gets_nothing_until_it_has_its_keys(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers) as node:
        made = await store(node, servers)
        servers.opens_keys = False
        stream = await opened(node, **STARTING, **{"X-Lictor-Replaces": "7"})
        assert await sections(stream) == set()
        servers.opens_keys = True
        await presents(stream, made)


async def test_damaged_files_are_removed(tmp_path: Path, servers: Servers) -> None:
    async with agent(tmp_path, servers) as node:
        made = await run_once(node, servers)
    views = [file for file in cached(tmp_path) if file.parent.name == "views"]
    for file in views:
        file.write_bytes(file.read_bytes()[:-3])
    servers.stop()
    async with agent(tmp_path, servers) as node:
        assert not any(file.exists() for file in views)
        stream = await opened(node, **STARTING)
        servers.resume()
        await presents(stream, made)


async def test_a_file_that_cannot_be_updated_is_removed(
    tmp_path: Path, servers: Servers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a full disk would bring a deleted intention back at the next boot."""

    def disk_full(path: Path, data: bytes) -> None:
        raise OSError(28, "No space left on device")

    async with agent(tmp_path, servers) as node:
        await run_once(node, servers)
    (file,) = (one for one in cached(tmp_path) if one.parent.name == "views" and b"intentions" in one.read_bytes())
    monkeypatch.setattr(files, "write_private", disk_full)
    async with agent(tmp_path, servers):
        await eventually(lambda: not file.exists())


def lose_view(directory: Path, name: str, service: str) -> None:
    """Remove a view's file, as if the power had failed before it was written."""
    for file in cached(directory):
        if file.parent.name == "views":
            view = msgspec.msgpack.decode(file.read_bytes(), type=ViewFile)
            if view.name == name and view.params["service"] == service:
                return file.unlink()
    raise AssertionError(f"{name} of {service} is not cached")


async def register_backends(node: Node) -> None:
    await node.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}})
    for port, name in enumerate(("kept", "lost"), 9000):
        proxy = {"DestinationServiceName": name}
        service = {"Service": f"{name}-proxy", "Kind": "connect-proxy", "Port": port, "Proxy": proxy}
        await node.put("/v1/catalog/register", {"Node": "other", "Address": "127.0.0.2", "Service": service})


def ports_of(upstreams: list[Any]) -> dict[str, list[int] | str]:
    """Return the ports that each upstream routes to, or its error."""
    return {
        item["Name"]: item["Error"]
        or sorted(one["Port"] for group in (item["Endpoints"], *item["Targets"].values()) for one in group)
        for item in upstreams
    }


@pytest.mark.parametrize(
    ("query", "service", "expected"),
    [("health.connect", "lost", [9000]), ("gateway.plan", listener_service("edge", "both"), NOT_CACHED)],
)
async def test_a_gateway_serves_what_an_incomplete_cache_has(
    tmp_path: Path, servers: Servers, caplog: pytest.LogCaptureFixture, query: str, service: str, expected: Any
) -> None:
    complete = {"one": [9000], "both": [9000, 9001]}
    async with agent(tmp_path, servers) as node:
        await register_backends(node)
        listeners = [{"Name": name, "Port": port, "Protocol": "http"} for port, name in enumerate(complete, 8080)]
        await node.put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": listeners})
        for name, listener in (("kept", ""), ("lost", "both")):
            route = {"Kind": "http-route", "Name": name, "Hostnames": [f"{name}.example"]}
            parents = [{"Name": "edge", "SectionName": listener}]
            await node.put("/v1/config", {**route, "Parents": parents, "Rules": [{"Services": [{"Name": name}]}]})
        await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
        stream = await opened(node, **STARTING)
        assert ports_of(await section(stream, "Upstreams")) == complete
        await eventually(lambda: node.agent.cache.rows("health.connect", {"service": "lost"}))
        await eventually(lambda: any(file.parent.name == "sidecars" for file in cached(tmp_path)))
    lose_view(tmp_path, query, service)
    servers.stop()
    async with agent(tmp_path, servers) as node, asyncio.timeout(10):
        stream = await opened(node, **STARTING)
        while (ports := ports_of(await section(stream, "Upstreams")))["one"] != [9000]:
            pass
        assert ports["both"] == expected
        assert f"Waiting for: {query}" in caplog.text
        servers.resume()
        assert ports_of(await section(stream, "Upstreams")) == complete


@pytest.mark.parametrize(("query", "expected"), [("health.connect", []), ("discovery.chain", NOT_CACHED)])
async def test_only_a_starting_sidecar_gets_incomplete_upstreams(
    tmp_path: Path, servers: Servers, query: str, expected: Any
) -> None:
    upstreams = [{"DestinationName": name, "LocalBindPort": port} for port, name in enumerate(("kept", "lost"), 7000)]
    proxy = {"DestinationServiceName": "edge", "DestinationServiceID": "edge", "Upstreams": upstreams}
    body = {"Name": "edge-sidecar-proxy", "Kind": "connect-proxy", "Port": 20000, "Proxy": proxy}
    path = "/v1/agent/connect/proxy/edge-sidecar-proxy/stream"
    async with agent(tmp_path, servers) as node:
        await register_backends(node)
        await node.put("/v1/agent/service/register", {"Name": "edge", "Port": 8080})
        stream = await node.stream(path, body, **STARTING)
        await section(stream, "Upstreams")
        await eventually(lambda: any(file.parent.name == "sidecars" for file in cached(tmp_path)))
    lose_view(tmp_path, query, "lost")
    servers.stop()
    for headers in ({}, {**STARTING, "X-Lictor-Replaces": "7"}):
        async with agent(tmp_path, servers) as node:
            assert "Upstreams" not in await sections(await node.stream(path, body, **headers))
    async with agent(tmp_path, servers) as node, asyncio.timeout(10):
        stream = await node.stream(path, body, **STARTING)
        while (ports := ports_of(await section(stream, "Upstreams")))["kept"] != [9000]:
            pass
        assert ports["lost"] == expected
        servers.resume()
        assert ports_of(await section(stream, "Upstreams")) == {"kept": [9000], "lost": [9001]}


async def test_many_instance_files_neither_delay_a_plan_nor_wait_for_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files_at_sync: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda _: files_at_sync.append(len(list(tmp_path.glob("views/*.cache")))))
    cache = files.CacheFiles(tmp_path)
    content = ViewFile("query", {}, 1, {})
    cache.put("views", "plan", lambda: content)
    for number in range(200):
        cache.put("views", f"instances {number}", lambda: content, urgent=False)
    await cache.close()
    assert files_at_sync == [0, 1]  # the plan and its directory
    assert len(cache.load("views", ViewFile)) == 201


@pytest.mark.parametrize("name", ["single.virtual", "api.virtual:admin"])
@pytest.mark.parametrize("wait_s", [0.0, 60.0])
async def test_the_first_upstreams_include_those_that_were_on_demand(
    tmp_path: Path, servers: Servers, monkeypatch: pytest.MonkeyPatch, name: str, wait_s: float
) -> None:
    """A sidecar adopts only those, and has the agent drop all others."""
    headers = {**STARTING, **PROXY_HEADERS}

    async def until_configured(stream: aiohttp.ClientResponse) -> None:
        while not (known := await upstreams(stream)) or known[0].error:
            assert known or servers.up.is_set(), "the first upstreams lack it"
        assert [(item.name, len(item.endpoints or item.targets)) for item in known] == [(name, 1)]

    async def upstreams(stream: aiohttp.ClientResponse) -> tuple[SidecarUpstream, ...]:
        while True:
            update = decoder.apply_delta(msgspec.json.decode(await stream.content.readline(), type=SidecarUpdate))
            if update.upstreams is not None:
                return update.upstreams

    async with agent(tmp_path, servers) as node:
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "edge", "Mode": "transparent"})
        await node.put("/v1/agent/service/register", {"Name": "edge"})
        ports = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "admin", "Port": 81}]
        for service in ({"Name": "single", "Port": 82}, {"Name": "api", "Ports": ports}):
            await node.put("/v1/agent/service/register", {**service, "Connect": {"SidecarService": {}}})
        stream, decoder = await opened(node, **headers), DeltaDecoder()
        await upstreams(stream)
        await node.put("/v1/agent/connect/upstreams/edge-sidecar-proxy", [name])
        await until_configured(stream)
        await eventually(lambda: node.agent.leaves.cached("edge", "edge"))
        await sections(stream)
        stream.close()
        await eventually(lambda: not len(node.agent.streams))
    servers.stop()
    monkeypatch.setattr(feed, "FIRST_UPDATE_WAIT_S", wait_s)
    async with agent(tmp_path, servers) as node:
        stream, decoder = await opened(node, **headers), DeltaDecoder()
        await until_configured(stream)
        stream.close()
