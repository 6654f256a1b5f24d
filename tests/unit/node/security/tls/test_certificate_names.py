"""How a certificate names its subject and its issuer."""

import datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from node.agent.proxy_config import leaf_keys
from node.api.envoy import rbac
from node.host.x509 import certificate_builder, extension_of, key_id_of, key_pem
from node.security.ca.policy import LeafPlan
from node.security.ca.signing import Signer, create_root, new_key, sign_leaf
from node.security.tls import certificates
from raftstate.clock import utc_now
from raftstate.model.values.identity import SpiffeId

DOMAIN = "11111111-2222-3333-4444-555555555555.consul"
LONG = "日本" * 15
CUT = LONG[:21]
"""63 bytes: the next character does not fit."""


def common_name_of(subject: x509.Name) -> str | bytes:
    return subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)[0].value


@pytest.mark.parametrize(
    ("name", "expected"), [(LONG, CUT), ("é" * 32, "é" * 32), ("s" * 70, "s" * 64)], ids=["cut", "fits", "ascii"]
)
def test_a_common_name_is_cut_to_64_bytes_between_characters(name: str, expected: str) -> None:
    identity = SpiffeId(trust_domain=DOMAIN, datacenter="dc1", service=name)
    key = new_key()
    signer = Signer.load(create_root(DOMAIN, key, utc_now()), key_pem(key))
    leaf = sign_leaf(LeafPlan(key.public_key(), identity, "one"), signer, now=utc_now(), ttl_s=60, serial=1)
    subjects = (
        x509.load_pem_x509_certificate(leaf.encode()).subject,
        x509.load_pem_x509_csr(leaf_keys.create_csr(identity, "one")[1].encode()).subject,
        x509.load_pem_x509_csr(certificates.create_csr(name)[1].encode()).subject,
    )
    assert [common_name_of(subject) for subject in subjects] == [expected] * 3
    assert rbac.subject(name, "one") == rbac.subject(expected, "one")


def test_a_long_name_of_a_ca_keeps_the_key_identifier_that_makes_it_unique() -> None:
    now = utc_now()
    key = new_key()
    ca = certificates.self_signed(key, LONG, (now, now + datetime.timedelta(days=1))).sign(key, hashes.SHA256())
    assert common_name_of(ca.subject) == f"{LONG[:17]} {key_id_of(ca)[:6].hex()}"


@pytest.mark.parametrize("key_id", [bytes(range(32)), b""], ids=["sha-256", "none"])
def test_a_certificate_names_its_issuer_by_the_identifier_that_the_issuer_has(tmp_path, key_id: bytes) -> None:
    now = utc_now()
    key = new_key()
    name = x509.Name.from_rfc4514_string("CN=Consul Agent CA 1")
    builder = certificate_builder(name, name, key.public_key(), (now, now + datetime.timedelta(days=9)), ca=True)
    if key_id:
        builder = builder.add_extension(x509.SubjectKeyIdentifier(key_id), critical=False)
    (tmp_path / "ca.pem").write_bytes(certificates.certificate_pem(builder.sign(key, hashes.SHA256())))
    (tmp_path / "key.pem").write_bytes(key_pem(key))
    pair = certificates.issue_named_cert(tmp_path / "ca.pem", tmp_path / "key.pem", "server", ["localhost"], 1)
    named = extension_of(x509.load_pem_x509_certificate(b"".join(pair)), x509.AuthorityKeyIdentifier)
    assert named.key_identifier == (key_id or x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest)
