"""Which addresses a terminating gateway uses for an external service, and in which order."""

import asyncio
import ipaddress
import socket
from collections.abc import AsyncIterator

import pytest

from proxy.clusters.external import addresses
from proxy.clusters.external.addresses import HostAddresses
from proxy.clusters.external.endpoints import ExternalEndpoints, authority
from proxy.clusters.external.tunnel import EgressNetwork
from proxy.net.happy_eyeballs import dial, interleave, race
from proxy.net.resolver import NameNotFound
from proxy.net.tasks import Tasks
from proxy.net.tcp import Address, numeric_address
from raftstate.model.proxy.external import ExternalEndpoint, ExternalService, ExternalTls


class Dns:
    """Resolves every name to ``answer``. Nothing is dialed."""

    def __init__(self) -> None:
        self.answer: list[str] | OSError = []
        self.tasks = Tasks("test")
        self.host = HostAddresses("db.example", 80, self.tasks, lambda: {ipaddress.ip_address("192.0.2.99")})

    async def resolve(self, host: str, port: int) -> tuple[list[Address], float]:
        if isinstance(self.answer, OSError):
            raise self.answer
        return [address for ip in self.answer if (address := numeric_address(ip, port))], 60.0

    async def refreshed(self, answer: list[str] | OSError) -> list[str]:
        self.answer = answer
        return [address[0] for _, address in await self.host.resolve(refresh=True)]


@pytest.fixture
async def dns(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Dns]:
    made = Dns()
    monkeypatch.setattr(addresses, "resolve_with_ttl", made.resolve)
    yield made
    await made.tasks.close()


@pytest.mark.parametrize("internal", ["127.0.0.1", "::1", "::ffff:127.0.0.1", "169.254.7.7", "192.0.2.99"])
async def test_internal_addresses_of_a_name_are_never_used(dns: Dns, internal: str) -> None:
    assert await dns.refreshed([internal, "192.0.2.7"]) == ["192.0.2.7"]
    with pytest.raises(OSError, match="register the address instead of the name"):
        await dns.refreshed([internal])
    assert dns.host.cached == []


async def test_cached_addresses_outlive_a_dns_outage_but_not_nxdomain(dns: Dns) -> None:
    await dns.refreshed(["192.0.2.7"])
    with pytest.raises(OSError, match="timeout"):
        await dns.refreshed(OSError("timeout"))
    assert dns.host.cached
    with pytest.raises(OSError, match="gone"):
        await dns.refreshed(NameNotFound("gone"))
    assert not dns.host.cached


async def test_addresses_that_drop_packets_only_delay_the_first_connection(
    dns: Dns, monkeypatch: pytest.MonkeyPatch
) -> None:
    dialed = []

    async def only_the_first_responds(address: Address) -> socket.socket:
        dialed.append(address[1][0])
        if address[1][0] != "192.0.2.1":
            await asyncio.Event().wait()
        return socket.socket()

    monkeypatch.setattr(addresses, "dial", only_the_first_responds)
    monkeypatch.setattr(addresses, "ATTEMPT_DELAY_S", 0.01)
    dns.answer = ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
    for _ in range(3):
        (await dns.host.connect()).close()
    assert dialed == ["192.0.2.2", "192.0.2.3", "192.0.2.1", "192.0.2.1", "192.0.2.1"]


async def test_a_race_discards_a_second_winner() -> None:
    go, discarded = asyncio.Event(), list[int]()

    async def attempt(number: int) -> int:
        if number == 2:
            go.set()
        await go.wait()
        return number

    assert await race(map(attempt, (1, 2)), 0.0, discarded.append) + sum(discarded) == 3


def test_address_families_alternate() -> None:
    mixed = [address for ip in ("::2", "::3", "192.0.2.1") if (address := numeric_address(ip, 1))]
    assert [address[0] for _, address in interleave(mixed)] == ["::2", "192.0.2.1", "::3"]


async def test_connections_have_tcp_keepalive() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, await dial((socket.AF_INET, server.getsockname())) as sock:
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) < 240


@pytest.mark.parametrize(
    ("sni", "port"),
    [
        ("a.example.com", 1),
        ("a.b.example.com", 1),
        ("exact.example.com", 2),
        ("example.com", None),
        ("evilexample.com", None),
        ("a.example.com.evil.test", None),
    ],
)
def test_a_wildcard_matches_whole_labels_and_yields_to_an_exact_host(sni: str, port: int | None) -> None:
    endpoints = ExternalEndpoints("sites", EgressNetwork(Tasks("test"), frozenset, None).host)
    endpoints.update((ExternalEndpoint("*.Example.com", 1), ExternalEndpoint("exact.example.com", 2)), 0.0)
    host = endpoints.select("", sni)
    assert (host.key.port if host else None) == port


@pytest.mark.parametrize(
    ("host", "port", "tls", "expected"),
    [
        ("api.example.", 80, None, b"api.example"),
        ("api.example", 8080, None, b"api.example:8080"),
        ("api.example", 443, None, b"api.example:443"),
        ("api.example", 443, ExternalTls(), b"api.example"),
        ("192.0.2.1", 8443, ExternalTls(sni="api.example"), b"api.example:8443"),
        ("192.0.2.1", 8080, None, b""),
    ],
)
def test_the_host_header_has_the_port_unless_it_is_the_default(
    host: str, port: int, tls: ExternalTls | None, expected: bytes
) -> None:
    assert (
        authority(ExternalService("api", endpoints=(ExternalEndpoint(host, port),), tls=tls), host, port) == expected
    )


async def test_a_probe_tells_a_silent_dns_server_from_an_unreachable_host(
    dns: Dns, monkeypatch: pytest.MonkeyPatch
) -> None:
    await dns.refreshed(["192.0.2.7"])
    monkeypatch.setattr(addresses, "resolve_with_ttl", lambda *_: asyncio.Event().wait())
    await dns.host.refresh(0.01)
    dns.host.cached = []
    with pytest.raises(OSError, match="DNS lookup gets no response"):
        await dns.host.refresh(0.01)
