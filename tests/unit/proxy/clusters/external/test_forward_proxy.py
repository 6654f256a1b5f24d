"""A terminating gateway reaches external services through a forward proxy."""

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from proxy.clusters.external import tunnel
from proxy.clusters.external.forward_proxy import ForwardProxy, parse_url
from proxy.clusters.external.tunnel import Tunnels, connect_request
from proxy.net.no_proxy import parse_no_proxy
from proxy.net.tasks import Tasks
from raftstate.model.proxy.external import ExternalEndpoint
from tests.support.gateways.egress import egress, outside, server_tls, serving_tls, trusting
from tests.support.gateways.kept_connections import Stage
from tests.support.ports import free_ports
from tests.support.sidecars.agentless import Mesh

ESTABLISHED = b"HTTP/1.1 200 Connection established\r\n\r\n"


class Proxy:
    """A forward proxy for which every host is loopback."""

    def __init__(self) -> None:
        self.settings = ForwardProxy("127.0.0.1", 0)
        self.requests: list[bytes] = []
        self.response: bytes | None = None
        """Sent instead of opening a tunnel."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.requests.append(await reader.readuntil(b"\r\n\r\n"))
        if self.response is not None:
            writer.write(self.response)
            writer.close()
            return
        port = int(self.requests[-1].split()[1].rpartition(b":")[2])
        from_server, to_server = await asyncio.open_connection("127.0.0.1", port)
        writer.write(ESTABLISHED)
        await asyncio.gather(relay(reader, to_server), relay(from_server, writer))


async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        while data := await reader.read(65536):
            writer.write(data)
    finally:
        writer.close()


@asynccontextmanager
async def forward_proxy() -> AsyncIterator[Proxy]:
    proxy = Proxy()
    async with serving_tls(None, proxy.serve) as port:
        proxy.settings = ForwardProxy("localhost", port, credentials="user:s3cret")
        yield proxy


@asynccontextmanager
async def tunnels(settings: ForwardProxy) -> AsyncIterator[Tunnels]:
    tasks = Tasks("test")
    try:
        yield Tunnels(settings, tasks)
    finally:
        await tasks.close()


async def test_tls_is_originated_inside_the_tunnel_and_only_the_proxy_resolves_the_name(tmp_path: Path) -> None:
    certificate, tls = trusting(tmp_path, "db.invalid")
    async with (
        serving_tls(server_tls(tmp_path, certificate)) as port,
        forward_proxy() as proxy,
        Mesh() as mesh,
        egress(mesh, forward_proxy=proxy.settings) as gateway,
    ):
        await gateway.lead(outside("db", port, host="db.invalid", tls=tls))
        assert await gateway.caller.ask() == b"hi\n"
    assert set(proxy.requests) == {
        b"CONNECT db.invalid:%d HTTP/1.1\r\nHost: db.invalid:%d\r\n" % (port, port)
        + b"Proxy-Authorization: Basic dXNlcjpzM2NyZXQ=\r\n\r\n"
    }


@pytest.mark.parametrize("protocol", ["http", "http2"])
@pytest.mark.parametrize(("reuse_s", "connections"), [(30.0, 1), (0.0, 2)])
async def test_a_tunnel_is_pooled_until_it_is_too_old(
    protocol: str, reuse_s: float, connections: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(tunnel, "monotonic", lambda: now)
    async with forward_proxy() as proxy, Mesh() as mesh, egress(mesh, forward_proxy=proxy.settings) as gateway:
        stage = Stage(gateway, protocol)
        async with serving_tls(None, stage.one.serve) as port:
            await stage.endpoints(ExternalEndpoint("api.invalid", port))
            assert await stage.request() == 200
            now = tunnel.TUNNEL_REUSE_S - reuse_s
            assert await stage.request() == 200
            stage.close()
    assert (stage.one.hosts, len(proxy.requests)) == ([f"api.invalid:{port}"] * 2, connections)


async def test_a_host_that_bypasses_the_proxy_is_reached_directly() -> None:
    async with (
        serving_tls(None) as port,
        forward_proxy() as proxy,
        Mesh() as mesh,
        egress(mesh, forward_proxy=proxy.settings) as gateway,
    ):
        await gateway.lead(outside("db", port))
        assert await gateway.caller.ask() == b"hi\n"
    assert proxy.requests == []


@pytest.mark.parametrize(
    "head", [ESTABLISHED, b"HTTP/1.0 200 OK\n\n", b"HTTP/1.1 100 Continue\r\n\r\n" + ESTABLISHED]
)
async def test_a_greeting_that_arrives_with_the_response_is_not_lost(head: bytes) -> None:
    async with forward_proxy() as proxy, tunnels(proxy.settings) as through:
        proxy.response = head + b"220 mail\r\n\r\n"
        with (await through.open("mail.invalid", 25)).sock as sock:
            assert await asyncio.get_running_loop().sock_recv(sock, 100) == b"220 mail\r\n\r\n"


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (b"HTTP/1.1 407 user:s3cret is wrong\r\n\r\n", "407: it rejects the credentials"),
        (b"HTTP/1.1 403 Forbidden\r\n\r\n", "403: allow CONNECT"),
        (b"HTTP/1.1 503 Unavailable\r\n\r\n", "503: it cannot resolve or reach the host"),
        (b"SSH-2.0\r\n\r\n", "not HTTP"),
        (b"HTTP/1.1 200 OK\r\n", "closed the connection"),
        (b"HTTP/1.1 200 " + b"x" * 40000, "larger than"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_a_failed_tunnel_names_the_proxy_and_never_the_credentials(response: bytes, reason: str) -> None:
    async with forward_proxy() as proxy, tunnels(proxy.settings) as through:
        proxy.response = response
        with pytest.raises(OSError, match=f"forward proxy localhost:.*{reason}") as raised:
            await through.open("api.invalid", 443)
    assert "s3cret" not in f"{raised.value} {proxy.settings} {proxy.settings!r}"


async def test_an_unreachable_proxy_is_named() -> None:
    async with tunnels(ForwardProxy("127.0.0.1", *free_ports(1))) as through:
        with pytest.raises(
            OSError, match=r"cannot connect to the forward proxy 127\.0\.0\.1:\d+: Connection refused"
        ):
            await through.open("api.invalid", 443)


async def test_rotated_credentials_apply_to_the_next_tunnel(tmp_path: Path) -> None:
    file = tmp_path / "credentials"
    async with forward_proxy() as proxy, tunnels(replace(proxy.settings, credentials_file=str(file))) as through:
        proxy.response = ESTABLISHED
        for credentials in (b"user:old", b"user:new:one"):
            file.write_bytes(credentials + b"\r\n")
            (await through.open("api.invalid", 443)).close()
            assert base64.b64encode(credentials) + b"\r\n" in proxy.requests[-1]


@pytest.mark.parametrize(
    "host", ["a\r\nX: y.example.com", "a b.example.com", "evil.test:80/.example.com", "a@b.example", "", "0x7f.1"]
)
def test_an_invalid_host_never_reaches_the_proxy(host: str) -> None:
    with pytest.raises(OSError, match="not a valid hostname"):
        connect_request(host, 443, b"")


def test_an_ipv6_address_is_sent_in_brackets() -> None:
    assert connect_request("2001:db8::1", 443, b"").startswith(b"CONNECT [2001:db8::1]:443 ")


@pytest.mark.parametrize(
    ("no_proxy", "direct", "proxied"),
    [
        ("", ["localhost", "127.0.0.2", "::1"], ["example.com", "192.0.2.1"]),
        ("Example.com", ["example.com", "a.b.EXAMPLE.com."], ["badexample.com", "example.com.evil.test"]),
        (".a.test, *.b.test", ["a.test", "x.a.test", "x.b.test"], ["c.test"]),
        ("10.0.0.0/8,2001:db8::/32,192.0.2.1", ["10.1.2.3", "2001:db8::1", "192.0.2.1"], ["192.0.2.11", "a.test"]),
        ("a.test:443,b.test:80,[2001:db8::1]:443", ["a.test", "2001:db8::1"], ["b.test"]),
        ("2.1", [], ["192.0.2.1"]),
        ("*", ["a.test", "192.0.2.1"], []),
    ],
)
def test_no_proxy(no_proxy: str, direct: list[str], proxied: list[str]) -> None:
    proxy = ForwardProxy("proxy", 3128, no_proxy)
    assert [host for host in direct + proxied if proxy.is_used_for(host, 443)] == proxied


@pytest.mark.parametrize("item", ["10.*", "http://a.test", "10.0.0.0/40", "a..test"])
def test_an_invalid_no_proxy_item_is_rejected(item: str) -> None:
    with pytest.raises(ValueError, match="is not a domain"):
        parse_no_proxy(item)


def test_a_url_may_have_encoded_credentials_and_no_scheme() -> None:
    assert parse_url("http://a%5Cb:p%40ss@[::1]:3128/") == ForwardProxy("::1", 3128, credentials="a\\b:p@ss")
    assert parse_url("proxy:3128") == ForwardProxy("proxy", 3128)


@pytest.mark.parametrize("url", ["https://u:s3cret@p", "socks5://p", "http://u:s3cret/x@p", "http://p:0", "http://"])
def test_an_invalid_url_is_rejected_without_being_quoted(url: str) -> None:
    with pytest.raises(ValueError, match="must") as raised:
        parse_url(url)
    assert "s3cret" not in str(raised.value)
