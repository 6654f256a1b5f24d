"""External servers' certificates are verified the same way on every Python version."""

import datetime
import os
import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from proxy.net import system_cas
from proxy.net.memory_file import memory_file
from proxy.net.tls_client import context_without_cas, tls_client_context, trust_pem

NOW = datetime.datetime.now(datetime.UTC)


def name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def test_a_certificate_without_an_authority_key_identifier_is_accepted() -> None:
    """As `openssl x509 -req` makes them, and private authorities of many companies."""
    ca_key, key = ec.generate_private_key(ec.SECP256R1()), ec.generate_private_key(ec.SECP256R1())
    made = []
    for subject, public, extension in (
        ("ca", ca_key, x509.BasicConstraints(ca=True, path_length=None)),
        ("s", key, x509.SubjectAlternativeName([x509.DNSName("s")])),
    ):
        builder = x509.CertificateBuilder(name("ca"), name(subject), public.public_key(), x509.random_serial_number())
        builder = builder.not_valid_before(NOW).not_valid_after(NOW + datetime.timedelta(days=1))
        made.append(builder.add_extension(extension, critical=False).sign(ca_key, hashes.SHA256()))
    server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), context_without_cas()
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + made[1].public_bytes(Encoding.PEM)
    with memory_file(pem) as file:
        server.load_cert_chain(file)
    client.load_verify_locations(cadata=made[0].public_bytes(Encoding.PEM).decode())
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    ours = client.wrap_bio(to_client, to_server, server_hostname="s")
    theirs = server.wrap_bio(to_server, to_client, server_side=True)
    for end in (ours, theirs, ours, theirs):
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            continue
    assert ours.getpeercert()
    assert theirs.version() == "TLSv1.3"


def test_names_and_certificates_are_checked() -> None:
    context = tls_client_context()
    assert (context.check_hostname, context.verify_mode) == (True, ssl.CERT_REQUIRED)
    assert context.verify_flags & (ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN) == (
        ssl.VERIFY_X509_PARTIAL_CHAIN
    )


@pytest.mark.parametrize(
    ("bundle", "error"),
    [("", "no certificate"), ("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "damaged")],
)
def test_a_bundle_without_a_usable_certificate_is_rejected(bundle: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        trust_pem(context_without_cas(), bundle)


def ca_pem(subject: str) -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    builder = x509.CertificateBuilder(name(subject), name(subject), key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(NOW).not_valid_after(NOW + datetime.timedelta(days=1))
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


@pytest.mark.parametrize("is_named", [True, False])
def test_every_file_in_a_directory_of_cas_is_trusted(tmp_path: Path, monkeypatch, is_named: bool) -> None:
    first, second, unnamed = (tmp_path / folder for folder in ("first", "second", "unnamed"))
    for folder in (first, second, unnamed, first / "nested"):
        folder.mkdir()
    damaged = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
    (tmp_path / "bundle").write_bytes(ca_pem("bundle"))
    (tmp_path / "target").write_bytes(ca_pem("linked"))
    (first / "company.crt").write_bytes(b"\xef\xbb\xbf" + ca_pem("plain").replace(b"\n", b"\r\n"))
    (first / "link").symlink_to(tmp_path / "target")
    (first / "dangling").symlink_to(tmp_path / "missing")
    (first / "loop").symlink_to(first / "loop")
    (first / "nested" / "ca.crt").write_bytes(ca_pem("nested"))
    os.mkfifo(first / "pipe")
    (second / "several").write_bytes(ca_pem("one") + damaged + ca_pem("two"))
    (unnamed / "ca.crt").write_bytes(ca_pem("unnamed"))
    directories = [str(tmp_path / "missing"), str(first), str(second)]
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "bundle"))
    monkeypatch.setenv("SSL_CERT_DIR", ":".join(directories))
    monkeypatch.setattr(system_cas, "DIRECTORIES", [str(unnamed)] if is_named else directories)
    if not is_named:
        monkeypatch.delenv("SSL_CERT_DIR")
    trusted = {certificate["subject"][0][0][1] for certificate in tls_client_context().get_ca_certs()}
    assert trusted == {"bundle", "plain", "linked", "one", "two"}
