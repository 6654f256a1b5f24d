"""A gateway answers ACME challenges for its hostnames without affecting other clients."""

import asyncio
import hashlib
import ssl
from collections.abc import AsyncIterator

import pytest
from cryptography import x509
from msgspec.structs import replace

from proxy.identity.challenge_tls import ACME_IDENTIFIER_OID, PROTOCOL
from raftstate.model.proxy.sidecar import GatewayListener, ListenerTls
from raftstate.model.rows.acme import AcmeChallenge
from tests.support.gateways.ingress import Gateway, certificate_for, gateway, https, to_all
from tests.support.sidecars.agentless import Mesh

pytestmark = pytest.mark.external

ASKED = AcmeChallenge("shop.example", "token-1", "token-1.thumbprint")
PATH = "/.well-known/acme-challenge/"
TO_HTTPS = {
    ("http-route", "away"): {
        "Parents": [{"Name": "edge"}],
        "Rules": [{"Filters": {"RequestRedirect": {"Scheme": "https"}}}],
    }
}


@pytest.fixture
async def mesh() -> AsyncIterator[Mesh]:
    async with Mesh() as made:
        yield made


async def test_a_challenge_path_takes_precedence_over_routes(mesh: Mesh) -> None:
    async with gateway(mesh) as edge:
        await edge.serve(TO_HTTPS, {}, GatewayListener(challenges=(ASKED,)))
        status, _, body = await edge.curl(f"{PATH}token-1")
        assert (status, body) == (200, "token-1.thumbprint")
        assert (await edge.curl(f"{PATH}token-2"))[0] == 308, "it may be the app's own"
        await edge.serve(TO_HTTPS, {})
        assert (await edge.curl(f"{PATH}token-1"))[0] == 308


async def test_a_challenge_is_served_over_http2(mesh: Mesh) -> None:
    """A CDN in front of the gateway may forward it that way."""
    async with gateway(mesh, secure=True) as edge:
        await edge.serve(TO_HTTPS, {}, replace(https(certificate_for("shop.example")), challenges=(ASKED,)))
        assert await edge.curl(f"{PATH}token-1", "--http2") == (200, "2", "token-1.thumbprint")


async def shown(edge: Gateway, host: str, *protocols: str) -> tuple[x509.Certificate, str | None]:
    """Return the certificate that a client is shown, and the protocol that was chosen."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(list(protocols))
    _, writer = await asyncio.open_connection("127.0.0.1", edge.port, ssl=context, server_hostname=host)
    tls = writer.get_extra_info("ssl_object")
    writer.close()
    return x509.load_der_x509_certificate(tls.getpeercert(binary_form=True)), tls.selected_alpn_protocol()


def answered(certificate: x509.Certificate) -> bytes:
    extension = certificate.extensions.get_extension_for_oid(ACME_IDENTIFIER_OID)
    assert extension.critical
    assert isinstance(extension.value, x509.UnrecognizedExtension)
    return extension.value.value[2:]


@pytest.mark.parametrize("has_certificate", [True, False])
async def test_the_ca_gets_the_tls_challenge_and_clients_get_the_site(mesh: Mesh, has_certificate: bool) -> None:
    site = certificate_for("shop.example")
    tls = https(site).tls if has_certificate else ListenerTls()
    async with gateway(mesh, secure=True) as edge:
        await edge.serve({("http-route", "site"): to_all("site")}, {}, GatewayListener(tls, challenges=(ASKED,)))
        certificate, protocol = await shown(edge, "shop.example", PROTOCOL)
        assert protocol == PROTOCOL
        assert answered(certificate) == hashlib.sha256(b"token-1.thumbprint").digest()
        if has_certificate:
            certificate, protocol = await shown(edge, "shop.example", "h2", "http/1.1")
            assert protocol == "h2"
            assert certificate == x509.load_pem_x509_certificate(site.certificate.encode())
            assert (await shown(edge, "other.example", PROTOCOL))[1] is None
            assert (await edge.curl("/"))[0] == 503, "no instance of the site runs"
        else:
            with pytest.raises(ssl.SSLError):
                await shown(edge, "shop.example", "h2")
