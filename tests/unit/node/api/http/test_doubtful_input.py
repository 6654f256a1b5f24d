"""Input that real clients send and that is unusual: it is accepted, with a warning where it may be a mistake."""

import gzip
import zlib
from pathlib import Path
from typing import Any

import pytest

from node.api.dns.instances import address_of
from tests.support.api.http_api import Node, serving

REGISTER = "/v1/agent/service/register"


async def warnings_of(node: Node, path: str, **request: Any) -> list[str]:
    """Send a write that must succeed, and return the warnings in its response."""
    async with node.http.put(node.url + path, **request) as response:
        assert response.status == 200, await response.text()
        return response.headers.getall("X-Lictor-Warning", [])


@pytest.mark.parametrize(
    "address", ["https://me:s3cret@status.example/up?key=s3cret", "10.0.0.1:80", "unix:///ü.sock"]
)
async def test_an_address_that_is_not_a_host_is_stored_but_not_a_target(
    address: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path) as node:
        await node.put(REGISTER, {"Name": "web", "Address": "::1", "Port": 80})
        warnings = await warnings_of(node, REGISTER, json={"Name": "probe", "Address": address})
        external = {"Node": "far", "Address": address, "Service": {"Service": "page"}}
        warnings += await warnings_of(node, "/v1/catalog/register", json=external)
        assert (await node.get("/v1/catalog/service/probe"))[0]["ServiceAddress"] == address
        assert (await node.get("/v1/catalog/service/page"))[0]["Address"] == address
        targets = await node.get("/v1/discovery/prometheus?service=web&service=probe&service=page")
    assert [group["targets"] for group in targets] == [["[::1]:80"]]
    assert address_of(address) is None
    assert ["left out of DNS" in warning for warning in warnings] == [True, True]
    assert caplog.text.count("left out of DNS") == 2
    assert "s3cret" not in caplog.text + "".join(warnings)


async def test_a_tagged_address_may_be_a_url(tmp_path: Path) -> None:
    tagged = {"grpc": {"Address": "grpc://127.0.0.1:9000?isSecure=false", "Port": 9000}}
    external = {
        "Node": "far",
        "Address": "10.0.0.1",
        "TaggedAddresses": {"console": "https://far/"},
        "Service": {"Service": "shop", "TaggedAddresses": tagged},
    }
    async with serving(tmp_path) as node:
        assert not await warnings_of(node, REGISTER, json={"Name": "shop", "TaggedAddresses": tagged})
        assert not await warnings_of(node, "/v1/catalog/register", json=external)
        rows = await node.get("/v1/health/service/shop")
        assert [row["Service"]["TaggedAddresses"] for row in rows] == [tagged, tagged]


@pytest.mark.parametrize(
    ("coding", "body", "warns"),
    [
        ("UTF-8", b"value", True),
        ("application/json", b"value", True),
        pytest.param("gzip, utf-8", gzip.compress(b"value"), True, id="gzip, utf-8"),
        ("identity, identity", b"value", False),
        ("deflate", zlib.compress(b"value"), False),
        ("deflate", zlib.compress(b"value", wbits=-15), False),
    ],
)
async def test_content_encodings(coding: str, body: bytes, warns: bool, tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        assert bool(await warnings_of(node, "/v1/kv/a", data=body, headers={"Content-Encoding": coding})) == warns
        assert (await node.get("/v1/kv/a"))[0]["Value"] == "dmFsdWU="


@pytest.mark.parametrize("charset", ["ISO-8859-1", "us-ascii", "GBK", "UTF_8", "utf-16"])
async def test_utf8_is_read_as_utf8_whatever_its_label(charset: str, tmp_path: Path) -> None:
    headers = {"Content-Type": f"application/json; charset={charset}"}
    async with serving(tmp_path) as node:
        await warnings_of(node, REGISTER, data='{"Name": "Köln"}'.encode(), headers=headers)
        assert list(await node.get("/v1/agent/services")) == ["Köln"]


async def test_the_last_value_of_a_metadata_key_wins(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        warnings = await warnings_of(node, REGISTER, data=b'{"Name": "web", "Meta": {"env": "dev", "env": "prod"}}')
        assert warnings == ["Meta.env is given twice; the last value is used"]
        assert (await node.get("/v1/agent/service/web"))["Meta"] == {"env": "prod"}


async def test_a_short_duration_may_be_given_in_nanoseconds(tmp_path: Path) -> None:
    resolver = {"Kind": "service-resolver", "Name": "web"}
    async with serving(tmp_path) as node:
        assert await warnings_of(node, "/v1/config", json=resolver | {"ConnectTimeout": 50_000_000})
        assert (await node.get("/v1/config/service-resolver/web"))["ConnectTimeout"] == "50ms"
        assert "no unit" in await node.put("/v1/config", resolver | {"ConnectTimeout": 3_600_000}, status=400)


async def test_a_method_may_be_listed_twice(tmp_path: Path) -> None:
    match = {"Methods": ["GET", "get"]}
    permissions = {"Permissions": [{"Action": "allow", "HTTP": match}]}
    async with serving(tmp_path) as node:
        await node.put("/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
        for path, body in (
            ("/v1/config", {"Kind": "service-router", "Name": "web", "Routes": [{"Match": {"HTTP": match}}]}),
            ("/v1/config", {"Kind": "service-intentions", "Name": "web", "Sources": [{"Name": "a", **permissions}]}),
            ("/v1/connect/intentions/exact?source=b&destination=web", permissions),
        ):
            assert await warnings_of(node, path, json=body) == ["Methods has GET more than once"]


async def test_fields_with_no_effect_are_accepted(tmp_path: Path) -> None:
    upstream = {"DestinationName": "db", "LocalBindPort": 9001, "DestinationType": "Service", "Datacenter": "default"}
    web = {
        "Name": "web",
        "Port": 80,
        "Checks": [{"ID": "", "CheckID": "a", "TTL": "1m"}, {"CheckID": "b", "ID": "", "TTL": "1m", "Method": " "}],
        "Connect": {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}},
    }
    async with serving(tmp_path) as node:
        await node.put(REGISTER, web)
        assert {"a", "b"} <= node.agent.local.checks.keys()
        await node.put(
            "/v1/catalog/register", {"Node": "far", "Address": "far", "Check": {"Name": "up", "Shell": ""}}
        )


async def test_the_end_of_a_new_peers_ipv6_address_is_not_its_port(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        text = await node.put("/v1/operator/raft/peer", params={"id": "server-9", "address": "::1:8300"}, status=400)
    assert "in brackets" in text
