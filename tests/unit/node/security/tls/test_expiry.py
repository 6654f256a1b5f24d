"""Certificates are parsed without the cryptography package, with the same results."""

import datetime
from pathlib import Path

import pytest
from cryptography import x509

from node.errors import PkiError
from node.security.tls import certificates as pki
from node.security.tls.expiry import adopted_trust_version, expiry_warning, parse, read_certificates, summary_of

NOW = datetime.datetime(2026, 1, 2, 3, 4, 5, tzinfo=datetime.UTC)


@pytest.mark.parametrize("year", [2026, 2049, 2050, 2110])
def test_validity_and_names_match_the_cryptography_library(year: int) -> None:
    certificate, _ = pki.generate_ca(NOW.replace(year=year))
    found = parse(certificate.public_bytes(pki.Encoding.DER))
    assert (found.not_before, found.not_after) == (certificate.not_valid_before_utc, certificate.not_valid_after_utc)
    assert found.issuer == found.subject
    assert certificate.subject.public_bytes()[2:] == found.subject, "without its tag and length"


def test_a_damaged_file_is_reported(tmp_path: Path) -> None:
    files = pki.create_node_ca(tmp_path)
    text = files.ca.read_text()
    for damaged in ("", "no certificate", text[:200], text.replace("M", "!", 3)):
        files.ca.write_text(damaged)
        with pytest.raises(PkiError, match=r"ca\.pem"):
            summary_of(files.ca)


def test_a_node_follows_a_list_of_cas_once_the_first_has_signed_its_certificate(tmp_path: Path) -> None:
    files = pki.create_node_ca(tmp_path)
    pki.issue_node_cert(tmp_path, "client-1", "client", "dc1")
    before = adopted_trust_version(files, "client-1")
    own, other = files.ca.read_text(), pki.certificate_pem(pki.generate_ca(NOW)[0]).decode()
    files.ca.write_text(own + other)
    assert adopted_trust_version(files, "client-1") not in ("", before)
    assert len(read_certificates(files.ca)) == 2
    files.ca.write_text(other + own)
    assert adopted_trust_version(files, "client-1") == ""


@pytest.mark.parametrize(
    ("days", "warning"),
    [
        (31, ""),
        (29.5, "expires in 29 days, at"),
        (1.5, "expires in 1 day, at"),
        (-1, "expired at 2026-01-01 03:04 UTC"),
    ],
)
def test_a_warning_begins_thirty_days_before_the_expiry(days: float, warning: str) -> None:
    found = expiry_warning(NOW + datetime.timedelta(days=days), NOW)
    assert warning in found
    assert bool(found) == bool(warning)


def test_the_hostname_of_a_certificate_request_is_the_nodes() -> None:
    key, csr = pki.create_csr("web-host")
    assert x509.load_pem_x509_csr(csr.encode()).subject.rfc4514_string() == "CN=web-host"
    assert b"PRIVATE KEY" in key
