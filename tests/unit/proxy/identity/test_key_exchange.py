"""``ECDHCurves`` restricts handshakes, and shared ticket keys need direct access to OpenSSL."""

import ssl
from contextlib import suppress

import pytest

from proxy.errors import BadConfiguration
from proxy.identity import key_exchange, openssl, ticket_keys
from proxy.identity.ingress_tls import IngressCertificates
from raftstate.model.proxy.sidecar import ListenerTls
from tests.support.gateways.ingress import certificate_for


@pytest.fixture
def static_openssl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(openssl, "_library", lambda: None)
    ticket_keys._warn_once.cache_clear()


def offered(client: ssl.SSLContext) -> list[str]:
    """Return the NIST curves with which the client completes a handshake."""
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    curves = []
    for curve in ("prime256v1", "secp384r1", "secp521r1"):
        server = IngressCertificates(ListenerTls((certificate_for("shop.example"),)), (), b"").context
        server.set_ecdh_curve(curve)
        up = ssl.MemoryBIO()
        down = ssl.MemoryBIO()
        sides = [client.wrap_bio(down, up, server_hostname="shop.example"), server.wrap_bio(up, down, True)]
        with suppress(ssl.SSLError):
            for side in sides * 3:
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
            curves.append(curve)
    return curves


def test_only_the_listed_groups_are_offered() -> None:
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    key_exchange.restrict_groups(client, ["from-a-later-openssl", "P-384", "P-521"])
    assert offered(client) == ["secp384r1", "secp521r1"]
    with pytest.raises(BadConfiguration, match="none of the mesh entry's ECDHCurves"):
        key_exchange.restrict_groups(client, ["from-a-later-openssl"])


def test_a_static_python_says_that_it_shares_no_tickets(
    static_openssl: None, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        assert not ticket_keys.share_tickets(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ticket_keys.new_keys())
    assert caplog.text.count("neither share nor rotate") == 1
