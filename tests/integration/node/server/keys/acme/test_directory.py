"""Orders against a real ACME server, and how failures are reported."""

import asyncio
import base64
import json
import ssl
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from cryptography import x509
from msgspec.structs import replace

from node.server.keys.acme.directory import Directory, new_account_key, signing_request
from node.server.keys.acme.schedule import OrderError
from proxy.identity.ingress_tls import names_of
from raftstate.entries.kinds.acme_certificate import HTTP_01, TLS_ALPN_01, AcmeEntry, ExternalAccount
from tests.support.gateways.ingress import certificate_for, stored
from tests.support.ports import free_ports
from tests.support.trust.pebble import LocalPebble, local_pebble

pytestmark = pytest.mark.external

KEY = base64.urlsafe_b64encode(b"k" * 48).decode()


@pytest.fixture(scope="module")
def pebble(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalPebble]:
    external = {"externalAccountBindingRequired": True, "externalAccountMACKeys": {"kid-1": KEY}}
    with local_pebble(tmp_path_factory.mktemp("pebble"), domainBlocklist=["blocked.example"], **external) as made:
        yield made


def form(pebble: LocalPebble, *hosts: str) -> AcmeEntry:
    return AcmeEntry(
        hosts=hosts,
        email="me@shop.example",
        directory=pebble.directory,
        directory_ca_cert=pebble.authority,
        challenge=HTTP_01,
        external_account=ExternalAccount("kid-1"),
    )


async def issued(wanted: AcmeEntry, account_key: str) -> x509.Certificate:
    return x509.load_pem_x509_certificates((await chain_for(wanted, account_key)).encode())[0]


async def chain_for(wanted: AcmeEntry, account_key: str) -> str:
    directory = Directory(wanted, account_key, KEY, "")
    key, request = signing_request(wanted)
    assert "PRIVATE KEY" in key
    return await directory.finish(await directory.order(request))


async def test_one_account_orders_with_each_challenge_and_key_type(pebble: LocalPebble) -> None:
    account = new_account_key()
    for kind, challenge in (("ec256", HTTP_01), ("rsa2048", TLS_ALPN_01)):
        wanted = replace(form(pebble, f"{kind}.example", "Www.shop.example"), key_type=kind, challenge=challenge)
        certificate = await issued(wanted, account)
        assert names_of(certificate) == {f"{kind}.example", "www.shop.example"}
    assert "now 1 accounts" in pebble.log.read_text()
    assert "now 2 accounts" not in pebble.log.read_text()


async def test_a_rejection_names_the_host_and_reason(pebble: LocalPebble) -> None:
    with pytest.raises(OrderError, match=r"blocked\.example") as caught:
        await issued(form(pebble, "www.blocked.example"), new_account_key())
    assert caught.value.rejected
    with pytest.raises(OrderError) as caught:
        await issued(replace(form(pebble, "a.example"), external_account=ExternalAccount("kid-2")), new_account_key())
    assert caught.value.rejected


async def test_an_unreachable_directory_is_distinguished_from_a_rejection(
    pebble: LocalPebble,
) -> None:
    (port,) = free_ports(1)
    for wanted, why in (
        (replace(form(pebble, "a.example"), directory=f"https://127.0.0.1:{port}/dir"), "refused"),
        (replace(form(pebble, "a.example"), directory_ca_cert=""), "certificate verification failed"),
    ):
        with pytest.raises(OrderError, match=why) as caught:
            await issued(wanted, new_account_key())
        assert not caught.value.rejected
        assert "object at 0x" not in str(caught.value)


async def test_the_directory_is_reached_through_a_proxy(pebble: LocalPebble) -> None:
    asked: list[bytes] = []

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            while data := await reader.read(65536):
                writer.write(data)

    async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.append((await reader.readuntil(b"\r\n\r\n")).split()[1])
        host, _, port = asked[-1].decode().partition(":")
        there = await asyncio.open_connection(host, int(port))
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(carry(reader, there[1]), carry(there[0], writer))

    async with await asyncio.start_server(proxy, "127.0.0.1", 0) as server:
        way = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        wanted = form(pebble, "a.example")
        directory = Directory(wanted, new_account_key(), KEY, way)
        assert await directory.finish(await directory.order(signing_request(wanted)[1]))
    assert set(asked) == {pebble.directory.split("/")[2].encode()}


async def test_a_directory_may_suggest_a_renewal_time(pebble: LocalPebble, tmp_path: Path) -> None:
    """Debian's Pebble does not, so another one stands in."""
    chain = await chain_for(form(pebble, "a.example"), new_account_key())
    assert await Directory(form(pebble, "a.example"), new_account_key(), KEY, "").renewal_info(chain) is None
    own = certificate_for("127.0.0.1")
    files = stored(own, tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.private_key)
    window = {"start": "2026-01-01T00:00:00Z", "end": "2026-01-01T00:00:10Z"}

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        path = (await reader.readuntil(b"\r\n\r\n")).split()[1]
        said = {"renewalInfo": f"{url}/when"} if path == b"/dir" else {"suggestedWindow": window}
        body = json.dumps(said).encode()
        head = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nConnection: close\r\nRetry-After: 120\r\n"
        head += b"Content-Length: %d\r\n\r\n"
        writer.write(head % len(body) + body)
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context)
    async with server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        wanted = replace(form(pebble, "a.example"), directory=f"{url}/dir", directory_ca_cert=own.certificate)
        at = await Directory(wanted, new_account_key(), KEY, "").renewal_info(chain)
        assert at is not None
        assert 1_767_225_600 <= at.renew_s <= 1_767_225_610
        assert at.retry_after_s == 120
