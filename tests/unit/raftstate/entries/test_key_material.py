"""No field of a new entry holds a private key unsealed, and PEM text is normalized."""

import base64
import json
import ssl
import textwrap
import urllib.parse
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    pkcs12,
)

from proxy.net.tls_client import context_without_cas, trust_pem
from raftstate.entries import BadEntry, check_new_entry
from raftstate.entries.key_material import certificate_fields
from raftstate.model.values import pem
from raftstate.model.values.private_keys import has_private_key, redacted
from tests.support.trust.key_pairs import Pair

PAIR, RSA = Pair(), rsa.generate_private_key(65537, 2048)
JWK = json.loads(jwt.algorithms.ECAlgorithm.to_jwk(PAIR.private))


def b64(data: str | bytes) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


def serialized(key: Any, encoding: Any, form: Any, passphrase: bytes = b"") -> str:
    data = key.private_bytes(encoding, form, BestAvailableEncryption(passphrase) if passphrase else NoEncryption())
    return b64(data) if encoding is Encoding.DER else str(data.decode())


KEYS = {
    "PKCS #8": PAIR.key,
    "SEC 1": serialized(PAIR.private, Encoding.PEM, PrivateFormat.TraditionalOpenSSL),
    "PKCS #1": serialized(RSA, Encoding.PEM, PrivateFormat.TraditionalOpenSSL),
    "encrypted PKCS #1": serialized(RSA, Encoding.PEM, PrivateFormat.TraditionalOpenSSL, b"x"),
    "encrypted PKCS #8": serialized(RSA, Encoding.PEM, PrivateFormat.PKCS8, b"x"),
    "OpenSSH": serialized(RSA, Encoding.PEM, PrivateFormat.OpenSSH),
    "PGP": PAIR.key.replace("PRIVATE KEY", "PGP PRIVATE KEY BLOCK"),
    "PuTTY": "PuTTY-User-Key-File-3: ssh-ed25519\nPrivate-Lines: 1\nAAAAIDm0\nPrivate-MAC: 01ab",
    "truncated": PAIR.key[:-40],
    "labelled as a certificate": PAIR.key.replace("PRIVATE KEY", "CERTIFICATE"),
    "without armor": "\n".join(PAIR.key.splitlines()[1:-1]),
    "on one line": PAIR.key.replace("\n", " "),
    "in JSON": json.dumps({"private_key": PAIR.key}),
    "in a URL": urllib.parse.quote(PAIR.key),
    "base64": b64(PAIR.key),
    "base64 in lines": base64.encodebytes(PAIR.combined.encode()).decode(),
    "base64 twice": b64(b64(PAIR.key)),
    "DER PKCS #1": serialized(RSA, Encoding.DER, PrivateFormat.TraditionalOpenSSL),
    "DER SEC 1": serialized(PAIR.private, Encoding.DER, PrivateFormat.TraditionalOpenSSL),
    "DER Ed25519": serialized(ed25519.Ed25519PrivateKey.generate(), Encoding.DER, PrivateFormat.PKCS8),
    "DER encrypted": serialized(RSA, Encoding.DER, PrivateFormat.PKCS8, b"x"),
    "PKCS #12": b64(pkcs12.serialize_key_and_certificates(b"", RSA, None, None, NoEncryption())),
    "JWK": json.dumps(JWK),
    "symmetric JWK in base64": b64(json.dumps({"keys": [{"kty": "oct", "k": "c2VjcmV0"}]})),
}
each_key = pytest.mark.parametrize("key", KEYS.values(), ids=KEYS)


def provider(**trusted: str) -> dict[str, Any]:
    cluster = {"TLSCertificates": {"TrustedCA": trusted}}
    return {"JSONWebKeySet": {"Remote": {"URI": "https://login.example", "JWKSCluster": cluster}}}


def with_certificates(text: str) -> list[tuple[str, dict[str, Any]]]:
    """Return an entry for each field that holds certificates."""
    tls = {"Certificates": [{"Kind": "inline-certificate", "Name": "site"}], "client_validation": {"ca_cert": text}}
    return [
        ("inline-certificate", {"certificate": text, "PrivateKey": PAIR.key}),
        ("acme-certificate", {"Hosts": ["shop.example"], "TermsAgreed": True, "DirectoryCACert": text}),
        ("api-gateway", {"Listeners": [{"Name": "web", "Port": 443, "TLS": tls}]}),
        ("jwt-provider", provider(InlineString=text)),
        ("jwt-provider", provider(InlineBytes=b64(text))),
    ]


def stored_certificates(text: str) -> set[str]:
    checked = [(kind, check_new_entry(kind, "it", entry)) for kind, entry in with_certificates(text)]
    return {dict(certificate_fields(kind, entry)).popitem()[1] for kind, entry in checked}


@each_key
def test_a_key_is_removed_from_every_certificate_field(key: str) -> None:
    assert stored_certificates(f"{PAIR.certificate}{key}\n") == {PAIR.certificate}


@each_key
def test_a_key_in_any_other_field_is_rejected_without_being_quoted(key: str) -> None:
    for kind, entry, field in (
        ("service-defaults", {"Meta": {"note": key}}, "Meta.note"),
        ("service-defaults", {"Meta": {key: "note"}}, "Meta"),
        ("proxy-defaults", {"Config": {"a": [{"b": key}]}}, "Config.a[0].b"),
        ("file-system-certificate", {"Certificate": "/chain", "PrivateKey": key}, "PrivateKey"),
        ("terminating-gateway", {"Services": [{"Name": "db", "KeyFile": key}]}, "Services[0].KeyFile"),
        ("acme-certificate", {"Hosts": [key]}, "Hosts[0]"),
        ("jwt-provider", {"JSONWebKeySet": {"Local": {"JWKS": key}}}, "JSONWebKeySet.Local.JWKS"),
        ("service-intentions", {"Sources": [{"Name": "web", "Description": key}]}, "Sources[0].Description"),
    ):
        with pytest.raises(BadEntry, match="has a private or shared key") as raised:
            check_new_entry(kind, "it", entry)
        assert raised.value.field == field
        assert key[30:50] not in str(raised.value)
    assert not has_private_key(redacted(key))


def test_a_json_web_key_is_found_as_an_object_too() -> None:
    with pytest.raises(BadEntry, match=r"Config\.key: has a private"):
        check_new_entry("proxy-defaults", "global", {"Config": {"key": JWK}})


@pytest.mark.parametrize(
    "text",
    [
        PAIR.certificate,
        b64(PAIR.certificate),
        RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode(),
        RSA.public_key().public_bytes(Encoding.PEM, PublicFormat.PKCS1).decode(),
        jwt.algorithms.RSAAlgorithm.to_jwk(RSA.public_key()),
        "block requests that contain -----BEGIN PRIVATE KEY----- in a header",
        '{"d": "days", "k": "thousands"}',
        "A" * 41,
    ],
)
def test_other_text_is_left_alone(text: str) -> None:
    assert redacted(text) == text


def test_a_combined_file_supplies_the_key() -> None:
    checked = check_new_entry("inline-certificate", "site", {"Certificate": PAIR.key + PAIR.certificate})
    assert checked == {"Certificate": PAIR.certificate, "PrivateKey": PAIR.key}


UNTIDY = {
    "indented": textwrap.indent(PAIR.certificate, "  "),
    "byte order mark and CRLF": "\ufeff" + PAIR.certificate.replace("\n", "\r\n"),
    "on one line": PAIR.certificate.replace("\n", " "),
    "comments in UTF-8": f"# Főtanúsítvány\n{PAIR.certificate}\nend\n",
    "beside one that is commented out": "# é\n" + textwrap.indent(Pair().certificate, "# ") + PAIR.certificate,
}


@pytest.mark.parametrize("text", UNTIDY.values(), ids=UNTIDY)
def test_untidy_pem_is_normalized(text: str) -> None:
    assert stored_certificates(text) == {PAIR.certificate}
    assert pem.normalized(text.encode()) == PAIR.certificate.encode()


def test_pem_that_every_parser_reads_is_stored_as_written() -> None:
    text = f"# Example CA\n{PAIR.certificate}"
    assert stored_certificates(text) == {text}


def test_a_bundle_is_trusted_whatever_is_between_its_certificates() -> None:
    context: ssl.SSLContext = context_without_cas()
    first, second, third = (Pair().certificate.encode() for _ in range(3))
    trust_pem(context, b"# caf\xe9\n-----\n" + first.strip() + second + PAIR.key.encode() + b"\xef\xbb\xbf" + third)
    assert context.cert_store_stats()["x509"] == 3
