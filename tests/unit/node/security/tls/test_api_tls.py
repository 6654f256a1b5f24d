"""Which open connections a change of the client CAs closes."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import cast

import pytest

from node.security.tls.api_tls import ApiTls
from node.security.tls.https import TlsSettings
from node.security.tls.pem_files import KeyPair
from tests.support.trust.certs import TestCA

ROOT = TestCA("root")
INTERMEDIATE = TestCA("intermediate")
BUNDLE = ROOT.root_pem + ROOT.cross_sign(INTERMEDIATE)
CHANGES = [
    pytest.param(BUNDLE + TestCA("added").root_pem, False, id="a CA is added"),
    pytest.param(TestCA("root", key=ROOT.key).root_pem + ROOT.cross_sign(INTERMEDIATE), False, id="extended"),
    pytest.param(TestCA("root").root_pem + ROOT.cross_sign(INTERMEDIATE), True, id="same name, another key"),
    pytest.param(ROOT.root_pem, True, id="the intermediate is removed"),
]


class Accepted(asyncio.Protocol):
    transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)


def pair_from(ca: TestCA) -> KeyPair:
    leaf = ca.leaf("web")
    return KeyPair(leaf.cert_pem.encode(), leaf.private_key_pem.encode())


@asynccontextmanager
async def connected(ours: socket.socket) -> AsyncIterator[None]:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    pair_from(INTERMEDIATE).load_into(context)
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_connection(asyncio.Protocol, sock=ours, ssl=context, server_hostname="")
    try:
        yield
    finally:
        transport.abort()
        await asyncio.sleep(0)  # sockets are closed on the loop's next turn


@pytest.mark.parametrize("is_during_handshake", [False, True])
@pytest.mark.parametrize(("bundle", "is_closed"), CHANGES)
async def test_a_connection_is_closed_only_if_a_ca_of_its_chain_is_gone(
    bundle: str, is_closed: bool, is_during_handshake: bool
) -> None:
    accepted = Accepted()
    tls = ApiTls(TlsSettings("1.2", pair_from(ROOT), BUNDLE.encode()), lambda: [accepted.transport])
    changed = replace(tls.settings, client_cas=bundle.encode())
    ours, theirs = socket.socketpair()
    accepting = asyncio.create_task(tls.accept(lambda: accepted, theirs, None))
    await asyncio.sleep(0)
    if is_during_handshake:
        tls.change(changed)
    async with connected(ours):
        await accepting
        tls.change(changed)
        assert accepted.transport is not None
        assert accepted.transport.is_closing() == is_closed
        accepted.transport.abort()


def test_a_renewed_pair_is_no_change_when_it_is_read_from_its_one_file() -> None:
    tls = ApiTls(TlsSettings("1.2", None, b""), list)
    pair = pair_from(ROOT)
    tls.present(pair)
    before = tls.settings
    tls.change(replace(before, pair=KeyPair(pair.key + pair.certificate, pair.key + pair.certificate)))
    assert tls.settings is before
