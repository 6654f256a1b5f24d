"""The outbound HTTP client's policy, against a local server."""

import asyncio
import gzip
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from yarl import URL

from proxy.http_client.client import HttpClient, HttpResponse
from proxy.http_client.errors import (
    NotSent,
    ProxyRefused,
    RequestFailed,
    TimedOut,
    TooLarge,
)
from proxy.http_client.policy import Policy


async def respond(request: web.BaseRequest) -> web.Response:
    if request.method == "CONNECT":
        return web.Response(status=407)
    if request.path == "/moved":
        return web.Response(status=302, headers={"Location": "/"})
    if request.path == "/silent":
        await asyncio.Future()
    if request.path == "/garbage":
        request.transport.write(b"not HTTP\r\n\r\n")
    if "gzip" in request.headers["Accept-Encoding"]:
        return web.Response(body=gzip.compress(bytes(1000)), headers={"Content-Encoding": "gzip"})
    return web.Response(body=bytes(1000))


@pytest.fixture
async def url() -> AsyncIterator[URL]:
    async with RawTestServer(respond, host="127.0.0.1") as server:
        yield server.make_url("/")


async def get(url: URL, policy: Policy) -> HttpResponse:
    async with HttpClient() as http:
        return await http.request("GET", url, policy)


async def test_redirects_are_followed_only_on_request(url: URL) -> None:
    assert (await get(url / "moved", Policy())).status == 302
    assert (await get(url / "moved", Policy(follows_redirects=True))).status == 200


@pytest.mark.parametrize("compression", [False, True])
async def test_the_size_limit_counts_decompressed_bytes(url: URL, compression: bool) -> None:
    response = await get(url, Policy(response_bytes_max=1000, accepts_compression=compression))
    assert response.body == bytes(1000)
    with pytest.raises(TooLarge):
        await get(url, Policy(response_bytes_max=999, accepts_compression=compression))


async def test_a_request_that_times_out_may_have_been_sent(url: URL) -> None:
    with pytest.raises(TimedOut) as failure:
        await get(url / "silent", Policy(timeout_s=0.2))
    assert not isinstance(failure.value, NotSent)


async def test_errors_have_neither_the_query_nor_the_password_of_the_proxy(url: URL) -> None:
    proxy = url.with_user("user").with_password("secret")
    with pytest.raises(ProxyRefused, match="407") as refusal:
        await get(url.with_scheme("https"), Policy(proxy=str(proxy)))
    with pytest.raises(RequestFailed, match="invalid response") as failure:
        await get((url / "garbage").with_query(key="secret"), Policy())
    assert "secret" not in f"{refusal.value} {failure.value}"


@pytest.mark.parametrize(
    ("no_proxy", "is_proxied"),
    [
        ("", True),
        ("ample.test", True),
        ("a, .Example.test", False),
        ("*", False),
        ("*example.test", False),
        ("<local> 10.* example.test:443", False),
        ("example.test:8200", True),
    ],
)
def test_no_proxy_excludes_whole_domains(no_proxy: str, is_proxied: bool) -> None:
    policy = Policy(proxy_environment={"HTTPS_PROXY": "proxy.test:3128", "no_proxy": no_proxy})
    assert policy.proxy_for(URL("https://api.example.test")) == ("http://proxy.test:3128" if is_proxied else None)
    assert policy.proxy_for(URL("http://api.example.test")) is None


@pytest.mark.parametrize(
    "host",
    [
        *("localhost", "LOCALHOST.", "127.0.0.2", "[::1]"),
        *("169.254.169.254", "[fd00:ec2::254]", "metadata.google.internal"),
        *("vault.service.consul", "240.0.0.1"),
        *("10.1.2.3", "[2001:db8::1]"),
    ],
)
def test_loopback_metadata_the_mesh_and_listed_networks_bypass_the_proxy(host: str) -> None:
    policy = Policy(proxy_environment={"https_proxy": "proxy.test", "NO_PROXY": "10.0.0.0/8,2001:db8::/32"})
    assert policy.proxy_for(URL(f"https://{host}:8200")) is None
    assert policy.proxy_for(URL("https://192.0.2.1:8200")) == "http://proxy.test"


@pytest.mark.parametrize("proxy", ["socks5://a:secret@proxy.test", "a:secret#@proxy.test", "a:1/secret@proxy.test"])
def test_an_unusable_proxy_is_reported_without_its_password(proxy: str) -> None:
    with pytest.raises(RequestFailed, match="HTTPS_PROXY must be") as failure:
        Policy(proxy_environment={"HTTPS_PROXY": proxy}).proxy_for(URL("https://api.example.test"))
    assert "secret" not in str(failure.value)
