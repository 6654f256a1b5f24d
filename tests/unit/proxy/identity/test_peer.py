"""Identities from certificates, revocations, and chain validation."""

import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import NameOID

from proxy.errors import BadCertificate, BadConfiguration
from proxy.identity.contexts import build_material, handshake_result, presented_chain
from proxy.identity.peer import Revoked, TrustBundle, check_expected, check_peer, identity_of
from raftstate.model.rows.certificates import Revocation
from raftstate.model.values.identity import Identity
from tests.support.trust.certs import TRUST_DOMAIN, TestCA


def der(pem: str) -> bytes:
    return ssl.PEM_cert_to_DER_cert(pem)


def test_identity_has_service_instance_and_serial() -> None:
    leaf = TestCA().leaf("web", "web-1")
    identity = identity_of(der(leaf.cert_pem))
    assert identity == Identity("web", "web-1", leaf.serial_number, TRUST_DOMAIN, "dc1")


def test_identity_without_instance() -> None:
    assert identity_of(der(TestCA().leaf("web").cert_pem)).instance == ""


def bare_certificate(*instances: str) -> bytes:
    """Return a certificate of web whose only extension is its SPIFFE ID."""
    ca = TestCA()
    leaf = x509.load_pem_x509_certificate(ca.leaf("web").cert_pem.encode())
    subject = x509.Name([x509.NameAttribute(NameOID.USER_ID, instance) for instance in instances])
    period = leaf.not_valid_before_utc, leaf.not_valid_after_utc
    builder = x509.CertificateBuilder(leaf.issuer, subject, leaf.public_key(), 1, *period)
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return builder.add_extension(names, critical=False).sign(ca.key, hashes.SHA256()).public_bytes(Encoding.DER)


def test_a_certificate_without_basic_constraints_is_no_ca() -> None:
    assert identity_of(bare_certificate("web-1")).instance == "web-1"


def test_a_certificate_may_not_name_two_instances() -> None:
    with pytest.raises(BadCertificate, match="several instances"):
        identity_of(bare_certificate("web-1", "web-2"))


def test_random_bytes_are_not_a_certificate() -> None:
    with pytest.raises(BadCertificate) as caught:
        identity_of(b"\x30\x03\x02\x01\x01")
    assert caught.value.cause == "malformed"


WEB = Identity("web", "web-1", "0a:1b", TRUST_DOMAIN, "dc1")


@pytest.mark.parametrize(
    ("revocation", "hit"),
    [
        (Revocation("instance", "web-1"), True),
        (Revocation("instance", "web-1", service="web"), True),
        (Revocation("instance", "web-1", service="other"), False),
        (Revocation("instance", "web-2"), False),
        (Revocation("service", "web"), True),
        (Revocation("service", "web-1"), False),
        (Revocation("serial", "0A:1B"), True),
        (Revocation("serial", "0a:1c"), False),
    ],
)
def test_revocations(revocation: Revocation, hit: bool) -> None:
    revoked = Revoked([revocation])
    assert bool(revoked.reason(WEB)) == hit
    if hit:
        with pytest.raises(BadCertificate, match="revoked"):
            check_peer(WEB, TRUST_DOMAIN, revoked)
    else:
        check_peer(WEB, TRUST_DOMAIN, revoked)


def test_an_identity_without_an_instance_does_not_match_every_instance() -> None:
    assert Revoked([Revocation("instance", "")]).reason(Identity("web", "", "01", TRUST_DOMAIN)) == ""


def test_expected_instance() -> None:
    check_expected(WEB, "web", "web-1")
    for service, instance in (("web", "web-2"), ("other", "web-1"), ("web", "")):
        with pytest.raises(BadCertificate, match=r"but the peer is web \(web-1\)"):
            check_expected(WEB, service, instance)


def test_a_bundle_recognizes_chains_that_end_in_its_roots() -> None:
    old, new, evil = TestCA("old"), TestCA("new"), TestCA("evil")
    crossed = der(old.cross_sign(new))
    by_new = der(new.leaf("web").cert_pem)
    assert TrustBundle([old.root_pem]).trusts_chain([der(old.leaf("web").cert_pem)])
    assert not TrustBundle([old.root_pem]).trusts_chain([by_new])
    assert TrustBundle([old.root_pem]).trusts_chain([by_new, crossed])
    assert TrustBundle([new.root_pem]).trusts_chain([by_new, crossed])
    assert not TrustBundle([evil.root_pem]).trusts_chain([by_new, crossed])
    assert not TrustBundle([old.root_pem]).trusts_chain([])


def test_a_leaf_does_not_certify_another() -> None:
    """A workload's key is no CA, even when it signs a certificate and sends its own as the intermediate."""
    ca = TestCA()
    for is_ca in (False, True):
        issuer = ca.leaf("rogue", ca=is_ca)
        rogue = TestCA("rogue", key=load_pem_private_key(issuer.private_key_pem.encode(), None))
        chain = [der(rogue.leaf("web").cert_pem), der(issuer.cert_pem)]
        assert TrustBundle([ca.root_pem]).trusts_chain(chain) == is_ca


def test_invalid_material_reports_the_reason() -> None:
    ca = TestCA()
    leaf, other = ca.leaf("web", "web-1"), ca.leaf("web", "web-1")
    assert build_material(leaf, [ca.root_pem]).identity.instance == "web-1"
    import msgspec

    with pytest.raises(BadConfiguration, match="bundle is empty"):
        build_material(leaf, [])
    with pytest.raises(BadConfiguration, match="bundle cannot be used"):
        build_material(leaf, ["nonsense"])
    with pytest.raises(BadConfiguration, match="leaf or its key"):
        build_material(msgspec.structs.replace(leaf, private_key_pem=other.private_key_pem), [ca.root_pem])
    with pytest.raises(BadConfiguration, match="leaf certificate"):
        build_material(msgspec.structs.replace(leaf, cert_pem="nonsense"), [ca.root_pem])


def test_a_lone_leaf_is_presented_with_its_root_and_a_chain_unchanged() -> None:
    ca, old = TestCA("new"), TestCA("old")
    leaf = ca.leaf("web", "web-1")
    bundle = TrustBundle([old.root_pem, ca.root_pem])
    chain = leaf.cert_pem.rstrip() + "\n" + ca.root_pem
    assert presented_chain(leaf.cert_pem, bundle) == chain
    assert presented_chain(leaf.cert_pem.rstrip(), bundle) == chain
    assert presented_chain(leaf.cert_pem, TrustBundle([old.root_pem])) == leaf.cert_pem, "its root is not known"
    crossed = ca.leaf("web", "web-1", intermediates=old.cross_sign(ca))
    assert presented_chain(crossed.cert_pem, bundle) == crossed.cert_pem


def test_peers_see_the_chain_that_openssl_would_have_built() -> None:
    ca = TestCA()
    ours, theirs = (build_material(ca.leaf(service, f"{service}-1"), [ca.root_pem]) for service in ("web", "db"))
    to_us, from_us = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = ours.client_for(mux=False, http2=False).wrap_bio(to_us, from_us, server_side=False)
    server = theirs.server.current().wrap_bio(from_us, to_us, server_side=True)
    for side in (client, server, client, server):
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            continue
    for side, service in ((client, "db"), (server, "web")):
        proof = handshake_result(side)
        assert proof.identity.service == service
        assert proof.chain_der[1:] == (der(ca.root_pem),)
