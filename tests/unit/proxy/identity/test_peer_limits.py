"""The boundaries of what a sidecar accepts from a peer's certificate."""

import datetime
import ssl
import time
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from proxy.errors import BadCertificate
from proxy.identity.contexts import build_material, explain_handshake_failure, handshake_result
from proxy.identity.peer import NAME_CHARS_MAX, Revoked, TrustBundle, check_peer, check_trusted, format_serial
from proxy.identity.trust_domains import TrustDomains
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.values.identity import Identity, InvalidSpiffeId, SpiffeId, is_portable
from tests.support.trust.certs import TRUST_DOMAIN, TestCA

CA = TestCA()


def chain_of(pem: str) -> tuple[bytes, ...]:
    return tuple(item.public_bytes(Encoding.DER) for item in x509.load_pem_x509_certificates(pem.encode()))


def test_a_chain_is_valid_exactly_while_its_root_is_too() -> None:
    start, end = CA.certificate.not_valid_before_utc, CA.certificate.not_valid_after_utc
    day = datetime.timedelta(days=1)
    chain = chain_of(CA.leaf("web", not_before=start - day, not_after=end + day).cert_pem)
    bundle = TrustBundle([CA.root_pem])
    for moment, beyond_s, error in ((start, -1, "not valid yet"), (end, 1, "expired")):
        check_trusted(chain, bundle, moment.timestamp())
        with pytest.raises(BadCertificate, match=error):
            check_trusted(chain, bundle, moment.timestamp() + beyond_s)
    for untrusted in ((), chain_of(TestCA().leaf("web").cert_pem)):
        with pytest.raises(BadCertificate, match="trust bundle"):
            check_trusted(untrusted, bundle, time.time())


def test_a_chain_expires_with_its_intermediate(monkeypatch: pytest.MonkeyPatch) -> None:
    issuer = TestCA("issuer")
    with monkeypatch.context() as patch:
        patch.setattr("tests.support.trust.certs._now", lambda: datetime.datetime(2001, 1, 1, tzinfo=datetime.UTC))
        expired = CA.cross_sign(issuer)
    with pytest.raises(BadCertificate, match="expired"):
        check_trusted(
            chain_of(issuer.leaf("web", intermediates=expired).cert_pem), TrustBundle([CA.root_pem]), time.time()
        )


def test_a_serial_number_has_whole_bytes_and_no_more() -> None:
    assert list(map(format_serial, (0, 255, 256, 2**64 - 1))) == ["00", "ff", "01:00", ":".join(["ff"] * 8)]


def test_a_peers_names_must_be_short_and_printable() -> None:
    longest = Identity.named("web@eu.peer", "x" * NAME_CHARS_MAX)
    revoked = Revoked(linked=[LinkedTrust(longest.cluster, "eu.consul", "dc1", ())])
    check_peer(longest, TRUST_DOMAIN, revoked)
    for identity in (replace(longest, instance=longest.instance + "x"), replace(longest, service="a\nb")):
        with pytest.raises(BadCertificate, match="invalid name"):
            check_peer(identity, TRUST_DOMAIN, revoked)


def test_a_spiffe_id_needs_each_of_its_parts_within_2048_bytes() -> None:
    uri = "spiffe://mesh/ns/a/dc/b/svc/c"
    assert SpiffeId.parse(uri) == SpiffeId("mesh", "c", "b", "a")
    SpiffeId.parse(uri.ljust(2048, "c"))
    for bad in (
        uri.ljust(2049, "c"),
        uri.replace("spiffe", "spoofe"),
        uri.replace("mesh", ""),
        uri.replace("dc", "xx"),
        uri[:-1],
        uri[:-2],
    ):
        with pytest.raises(InvalidSpiffeId):
            SpiffeId.parse(bad)
    assert (is_portable("web-1.a_b"), is_portable("web 1")) == (True, False)


def test_a_linked_cluster_with_invalid_roots_is_distrusted_alone() -> None:
    links = [LinkedTrust("bad", "mesh", "dc2", ("garbage",)), LinkedTrust("good", "mesh", "dc3", (CA.root_pem,))]
    domains = TrustDomains(TrustBundle(), links)
    assert [domains.cluster_of(Identity("web", trust_domain="mesh", datacenter=name)) for name in ("dc2", "dc3")] == [
        "",
        "good",
    ]


def test_a_resumed_session_must_have_the_certificate_of_its_full_handshake() -> None:
    chain = chain_of(CA.leaf("web").cert_pem + CA.root_pem)
    connection = Mock(session_reused=True, getpeercert=lambda binary_form: chain[0])
    assert handshake_result(connection, chain).chain_der == chain
    with pytest.raises(BadCertificate, match="not the one"):
        handshake_result(connection, chain_of(CA.leaf("web").cert_pem))
    with pytest.raises(BadCertificate, match="no certificate"):
        handshake_result(Mock(getpeercert=lambda binary_form: None), chain)


def test_tls_1_2_is_only_for_listeners_with_forward_secrecy_and_without_renegotiation() -> None:
    material = build_material(CA.leaf("web"), [CA.root_pem], accepts_tls_1_2=True)
    for server in (material.server, material.server_http2):
        context = server.current()
        assert (context.minimum_version, context.num_tickets) == (ssl.TLSVersion.TLSv1_2, 1)
        assert ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET in context.options
        assert all(suite["aead"] and suite["kea"] in ("kx-ecdhe", "kx-any") for suite in context.get_ciphers())
        material.invalidate_sessions()
        assert server.current() is not context
    assert {context.minimum_version for context in material.clients.values()} == {ssl.TLSVersion.TLSv1_3}


def test_a_failed_handshake_is_described_by_its_reason() -> None:
    error = ssl.SSLError("a long text")
    error.reason = "WRONG_VERSION_NUMBER"
    assert explain_handshake_failure(error) == ("plain-text", "not TLS (WRONG_VERSION_NUMBER)")
    assert explain_handshake_failure(OSError("reset"))[1].endswith("(reset)")


def test_verified_chains_are_cached_up_to_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("proxy.identity.peer.CHAINS_MAX", 2)
    bundle = TrustBundle([CA.root_pem])
    chain = chain_of(CA.leaf("web").cert_pem)
    first = bundle.validity(chain)
    for is_cached in (True, False):
        bundle.validity(chain_of(CA.leaf("other").cert_pem))
        assert (bundle.validity(chain) is first) == is_cached
