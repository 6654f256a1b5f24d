"""Loading users' certificates and keys: errors name the file and the cause, and there is never a prompt."""

import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from node.errors import PkiError
from node.security.tls.certificates import create_node_ca, issue_https_cert
from node.security.tls.pem_files import read_key_pair, trust_file


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> tuple[bytes, bytes, bytes]:
    """A certificate, its key, and the CA's certificate."""
    files = create_node_ca(tmp_path_factory.mktemp("tls"))
    certificate, key = issue_https_cert(files.directory, "s")
    return certificate.read_bytes(), key.read_bytes(), files.ca.read_bytes()


def encrypted(key: bytes, form: PrivateFormat) -> bytes:
    return load_pem_private_key(key, None).private_bytes(Encoding.PEM, form, BestAvailableEncryption(b"secret"))


def der(certificate: bytes) -> bytes:
    return x509.load_pem_x509_certificate(certificate).public_bytes(Encoding.DER)


def read(directory: Path, certificate: bytes, key: bytes) -> None:
    (directory / "c.pem").write_bytes(certificate)
    (directory / "k.pem").write_bytes(key)
    read_key_pair(directory / "c.pem", directory / "k.pem").load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))


def test_each_error_names_its_file(tmp_path: Path, pair: tuple[bytes, bytes, bytes]) -> None:
    certificate, key, ca = pair
    body = certificate.splitlines()
    cut = b"\n".join([*body[:3], body[-1]])
    for given, problem in {
        (der(certificate), key): r"c\.pem is binary",
        (b" \n", key): r"c\.pem is empty",
        (certificate.decode().encode("utf-16"), key): r"c\.pem is UTF-16: save it as UTF-8",
        (key, certificate): r"c\.pem has a private key and no certificate: are the two files swapped\?",
        (ca + certificate, key): r"c\.pem: the first certificate must be the one for .*k\.pem",
        (ca, key): r"k\.pem is not the key of the certificate in .*c\.pem",
        (cut, key): r"c\.pem is damaged",
        (certificate, key.replace(b"\n", b"\nA", 2)): r"k\.pem is damaged",
        (certificate, encrypted(key, PrivateFormat.PKCS8)): r"k\.pem is encrypted.*passphrase",
        (certificate, encrypted(key, PrivateFormat.TraditionalOpenSSL)): r"k\.pem is encrypted.*passphrase",
        (certificate, b"hello"): r"k\.pem has no private key in PEM format",
    }.items():
        with pytest.raises(PkiError, match=problem):
            read(tmp_path, *given)
    with pytest.raises(PkiError, match=r"no\.pem cannot be read: No such file"):
        read_key_pair(tmp_path / "no.pem", tmp_path / "k.pem")


def test_files_saved_by_common_editors_load(tmp_path: Path, pair: tuple[bytes, bytes, bytes]) -> None:
    certificate, key, ca = pair
    for text in (
        certificate + ca,
        b"\xef\xbb\xbf" + certificate.replace(b"\n", b"\r\n"),
        b"\n".join(b"    " + line for line in certificate.splitlines()),
        b"Subject: s\n\n" + certificate + b"\n\n",
        key + certificate,
    ):
        read(tmp_path, text, key)


def test_trusted_ca_files_load_the_same_way(tmp_path: Path, pair: tuple[bytes, bytes, bytes]) -> None:
    context, file = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), tmp_path / "ca.pem"
    for data, problem in ((der(pair[2]), "is binary"), (pair[2][:200] + b"\n-----END CERTIFICATE-----\n", "damaged")):
        file.write_bytes(data)
        with pytest.raises(PkiError, match=rf"ca\.pem {problem}|ca\.pem is {problem}"):
            trust_file(context, file)
    file.write_bytes(pair[2] + pair[0])
    trust_file(context, file)
    assert len(context.get_ca_certs()) == 1
