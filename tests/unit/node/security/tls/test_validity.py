"""Whose expiry ends a node's certificate, and who may read its secrets."""

import datetime
import ssl
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from node.errors import PkiError
from node.security.tls import validity
from node.security.tls.contexts import TlsFiles, link_context, load_cluster_key
from tests.support.trust.certs import TestCA


def test_a_certificate_ends_with_itself_or_an_intermediate_but_not_with_its_root(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ca = TestCA()
    now = datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
    past = now - datetime.timedelta(seconds=1)
    monkeypatch.setattr(validity, "time", SimpleNamespace(time=now.timestamp))

    def check(*ends: datetime.datetime) -> None:
        chain = [ssl.PEM_cert_to_DER_cert(ca.leaf("node", not_after=end).cert_pem) for end in ends]
        peer = Mock(get_verified_chain=lambda: chain)
        peer.getpeercert = lambda: {"notAfter": f"{ends[0]:%b %d %H:%M:%S %Y} GMT"}
        validity.require_unexpired(peer)

    check(now, now, past)
    for ends in ((past, now, now), (now, past, now), ()):
        with pytest.raises(validity.CertificateExpired):
            check(*ends)


def test_a_cluster_key_is_refused_with_any_permission_for_others(tmp_path: Path) -> None:
    key = tmp_path / "cluster.key"
    key.write_bytes(bytes(32))
    key.chmod(0o700)
    assert load_cluster_key(key) == bytes(32)
    for bit in range(6):
        key.chmod(0o600 | 1 << bit)
        with pytest.raises(PkiError, match="read by others"):
            load_cluster_key(key)


def test_a_link_without_a_ca_does_not_fall_back_to_the_own_one(tmp_path: Path) -> None:
    with pytest.raises(PkiError, match="no node CA"):
        link_context(TlsFiles(tmp_path), "node", "", [], incoming=True)
