"""A change rebuilds a sidecar's configuration once, and only the upstreams that it affects."""

from pathlib import Path
from typing import Any

import pytest

from node.agent.proxy_config.builder import ConfigBuilder
from node.agent.proxy_config.upstream_feed import UpstreamFeed
from raftstate.model.rows.catalog import ServiceInstance, ServiceProxy
from tests.support.api.http_api import serving
from tests.support.gateways.config_stream import streaming
from tests.support.state.large_entries import entry

NAMES = ("api", "db", "cache")
UPSTREAMS = [{"DestinationName": name, "LocalBindPort": 9000 + number} for number, name in enumerate(NAMES)]


def _sidecar(service: str, port: int) -> ServiceInstance:
    proxy = ServiceProxy(service, f"{service}-1")
    return ServiceInstance(
        "other", f"{service}-proxy", f"{service}-proxy", port=port, kind="connect-proxy", proxy=proxy
    )


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Each build, followed by the upstreams that it has configured."""
    done = []
    build = ConfigBuilder.build
    configuration = UpstreamFeed.configuration

    def record_build(self: ConfigBuilder, **options: Any) -> Any:
        done.append("build")
        return build(self, **options)

    def record_configuration(self: UpstreamFeed, *arguments: Any, **options: Any) -> Any:
        done.append(self.name)
        return configuration(self, *arguments, **options)

    monkeypatch.setattr(ConfigBuilder, "build", record_build)
    monkeypatch.setattr(UpstreamFeed, "configuration", record_configuration)
    return done


async def test_a_change_rebuilds_only_what_it_affects(tmp_path: Path, work: list[str]) -> None:
    async with serving(tmp_path, heartbeat_s=3600) as node, streaming(node, "", UPSTREAMS) as stream:
        await stream.until(lambda: stream.known.upstreams)
        for port in (21_001, 21_002):  # the first change also lets the start's work end
            work.clear()
            await stream.register(_sidecar("db", port))
            await stream.until(
                lambda port=port: [item.port for item in stream.known.upstreams[1].endpoints] == [port]
            )
        assert work == ["build", "db"]

        work.clear()
        await stream.write(entry("service-resolver", "api", ConnectTimeout="3s"))
        await stream.until(lambda: stream.known.upstreams[0].plan)
        assert work == ["build", "api"]

        work.clear()
        await stream.write(entry("service-defaults", "edge", UpstreamConfig={"Defaults": {"ConnectTimeoutMs": 700}}))
        await stream.until(lambda: all(item.config for item in stream.known.upstreams))
        assert work == ["build", *NAMES]


async def test_a_changed_registration_rebuilds_its_upstream(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, streaming(node, "", UPSTREAMS) as stream:
        await stream.until(lambda: stream.known.upstreams)
        upstreams = [UPSTREAMS[0] | {"Config": {"protocol": "http"}}, *UPSTREAMS[1:]]
        proxy = {"DestinationServiceName": "edge", "DestinationServiceID": "edge", "Upstreams": upstreams}
        body = {"Name": "edge-sidecar-proxy", "Kind": "connect-proxy", "Port": 21000, "Proxy": proxy}
        await node.put("/v1/agent/service/register", body)
        await stream.until(lambda: stream.known.upstreams[0].protocol == "http")
        assert [item.protocol for item in stream.known.upstreams] == ["http", "tcp", "tcp"]
