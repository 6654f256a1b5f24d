"""Which TLS files a gateway accepts for an external service, and how it explains a failed handshake."""

import datetime
import ssl
from pathlib import Path

import pytest

from proxy.clusters.external import tls
from raftstate.model.proxy.external import ExternalTls
from tests.support.trust.certs import TestCA


def test_each_unusable_file_is_named(tmp_path: Path) -> None:
    ca = TestCA()
    leaf = ca.leaf("gateway")
    for name, text in {"ca": ca.root_pem, "cert": leaf.cert_pem, "key": leaf.private_key_pem, "junk": "junk"}.items():
        (tmp_path / name).write_text(text)

    def context(names: str) -> ssl.SSLContext:
        return tls.client_context(ExternalTls(*(str(tmp_path / name) for name in names.split())), ())

    usable = context("ca cert key")
    assert (len(usable.get_ca_certs()), usable.check_hostname, usable.verify_mode) == (1, True, ssl.CERT_REQUIRED)
    for names, error in {
        "junk": "CAFile .* contains no PEM",
        "gone": "CAFile .* cannot be read",
        "ca gone key": "CertFile .* cannot be read",
        "ca cert gone": "KeyFile .* cannot be read",
        "ca cert junk": "cannot load CertFile .*PEM",
    }.items():
        with pytest.raises(tls.TlsConfigError, match=error):
            context(names)


def test_a_rejected_certificate_is_explained_by_its_fault() -> None:
    for code, words in {
        9: "not valid yet",
        10: "expired",
        62: "not for db",
        20: "CAFile ca.pem",
        7: "bad signature",
    }.items():
        error = ssl.SSLCertVerificationError()
        error.verify_code, error.verify_message = code, "bad signature"
        assert words in tls.explain_failure(error, "db", ExternalTls("ca.pem"))


def test_any_other_failure_is_explained_by_its_reason() -> None:
    for error, words in (
        (ssl.SSLError("CERTIFICATE_REQUIRED"), "set CertFile"),
        (ssl.SSLError("BAD_CERTIFICATE"), "set CertFile"),
        (ssl.SSLError("HANDSHAKE_FAILURE"), "shares no cipher"),
        (ssl.SSLError("WRONG_VERSION_NUMBER"), "does not speak TLS"),
        (ssl.SSLError("RECORD_LAYER_FAILURE"), "does not speak TLS"),
        (ssl.SSLError("UNRECOGNIZED_NAME"), "does not serve db"),
        (OSError("refused"), "refused"),
        (TimeoutError(), "timed out"),
    ):
        assert words in tls.explain_failure(error, "db", ExternalTls())


def test_a_rejected_certificate_can_be_inspected() -> None:
    assert tls.unverified_context().verify_mode == ssl.CERT_NONE
    leaf = TestCA().leaf("db", subject=False, not_after=datetime.datetime(2999, 1, 2, tzinfo=datetime.UTC))
    assert (
        tls.describe_certificate(ssl.PEM_cert_to_DER_cert(leaf.cert_pem))
        == "it is for no name, until 2999-01-02 00:00 UTC"
    )


def test_alpn_follows_the_services_protocol() -> None:
    assert list(map(tls.alpn_protocols, ("tcp", "http", "grpc"))) == [(), ("http/1.1",), ("h2",)]
