"""Every connection between nodes uses TLS 1.3, and a full handshake with a certificate for one node."""

import ssl
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.errors import PkiError
from node.security.tls import certificates, contexts
from tests.support.trust.certs import TestCA


def test_no_listener_issues_tickets_and_only_the_join_port_needs_no_certificate(tmp_path: Path) -> None:
    files = certificates.create_node_ca(tmp_path / "tls")
    certificates.issue_node_cert(files.directory, "one", "server", "dc1")
    other = TestCA().root_pem
    link = contexts.link_context(files, "one", other, [contexts.ALPN_LINK], incoming=True)
    joining = contexts.joining_context(files, "one")
    for context in (contexts.server_context(files, "one"), link, joining):
        assert (context.num_tickets, context.minimum_version) == (0, ssl.TLSVersion.TLSv1_3)
        assert context.verify_mode == (ssl.CERT_NONE if context is joining else ssl.CERT_REQUIRED)
        assert context.verify_flags & 0x200000, "X509_V_FLAG_NO_CHECK_TIME: `peer_of` checks the dates"
    assert link.get_ca_certs(binary_form=True) == [ssl.PEM_cert_to_DER_cert(other)]
    with pytest.raises(PkiError, match="cannot be read"):
        contexts.link_context(files, "one", "junk", [], incoming=True)


def test_a_certificate_has_the_name_of_its_role_and_of_its_node_and_no_other() -> None:
    def peer(names: str) -> contexts.Peer:
        fields = {
            "subjectAltName": [("DNS", f"{name}.dc1.lictor") for name in names.split()],
            "notAfter": "Jan 1 00:01:00 1970 GMT",
        }
        return contexts.named_peer(SimpleNamespace(getpeercert=lambda: fields), "dc1")

    assert peer("client a.client") == contexts.Peer("a", "client", "dc1")
    for names in (
        "",
        "client",
        "client a.server",
        "client a.client server",
        "client a.client b.client",
        "client .client",
    ):
        with pytest.raises(PkiError, match="single node"):
            peer(names)
