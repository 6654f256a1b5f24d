"""What a signature with a certificate from a Consul configuration proves."""

import datetime
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from node.errors import PkiError
from node.host.x509 import key_pem
from node.processes.startup.join_certificates import server_verifier, usable_certificates
from node.security.tls.certificates import certificate_pem
from node.security.tls.consul_certificates import ConsulCertificates
from raftstate.clock import utc_now
from tests.support.consul.agent_files import agent_of

SERVER = "server.dc1.consul"
Issued = tuple[x509.Certificate, Any]


def issue(
    name: str,
    issuer: Issued | None = None,
    *,
    ca: bool = False,
    days: int = 1,
    key: Any = None,
    has_names: bool = True,
) -> Issued:
    """Return a certificate with as few extensions as a private CA may give it."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject, end = x509.Name.from_rfc4514_string(f"CN={name}"), utc_now() + datetime.timedelta(days=days)
    builder = x509.CertificateBuilder(
        issuer[0].subject if issuer else subject, subject, key.public_key(), 1, end - datetime.timedelta(days=9), end
    )
    builder = builder.add_extension(x509.BasicConstraints(ca, None), critical=False)
    if has_names:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
    return builder.sign(issuer[1] if issuer else key, hashes.SHA256()), key


CA = issue("ca", ca=True)


def files(directory: Path, *chain: Issued) -> ConsulCertificates:
    directory.mkdir(exist_ok=True)
    (directory / "ca.pem").write_bytes(certificate_pem(CA[0]))
    (directory / "pair.pem").write_bytes(b"".join(certificate_pem(item[0]) for item in chain) + key_pem(chain[0][1]))
    pair = str(directory / "pair.pem")
    return ConsulCertificates(str(directory / "ca.pem"), pair, pair, SERVER, verify_server_hostname=True)


@pytest.mark.parametrize(
    ("name", "role"),
    [
        (SERVER, "server"),
        ("*.dc1.consul", "server"),
        ("client.dc1.consul", "client"),
        ("server.dc2.consul", "client"),
    ],
)
def test_the_name_in_a_certificate_determines_the_role(tmp_path: Path, name: str, role: str) -> None:
    assert files(tmp_path, issue(name, CA)).own_role() == role


def test_intermediates_and_rsa_keys_work_and_the_key_is_not_sent(tmp_path: Path) -> None:
    intermediate = issue("intermediate", CA, ca=True)
    own = files(tmp_path, issue(SERVER, intermediate, key=rsa.generate_private_key(65537, 2048)), intermediate)
    signature = own.sign(b"message")
    assert own.verify(signature, b"message") == "server"
    assert b"PRIVATE" not in signature
    for bad in ((signature, b"another message"), (b"garbage", b"message")):
        with pytest.raises(PkiError, match="signature"):
            own.verify(*bad)


def test_only_a_valid_chain_to_the_ca_counts(tmp_path: Path) -> None:
    client = issue("client.dc1.consul", CA)
    for chain in (
        [issue(SERVER, CA, days=-1)],
        [issue(SERVER, issue("ca", ca=True))],
        [issue(SERVER, client), client],
    ):
        with pytest.raises(PkiError, match="has expired, or was not issued by"):
            files(tmp_path, *chain).own_role()


def test_without_verify_server_hostname_the_name_counts_if_the_own_certificate_has_it(tmp_path: Path) -> None:
    shared = replace(files(tmp_path / "shared", issue("any", CA)), verify_server_hostname=False)
    intermediate = issue("intermediate", CA, ca=True)
    named = replace(
        files(tmp_path / "named", issue(SERVER, intermediate), intermediate), verify_server_hostname=False
    )
    assert (shared.verify(shared.sign(b""), b""), named.verify(shared.sign(b""), b"")) == ("server", "client")


def test_an_unusable_certificate_is_an_error_only_without_another_way_to_join(tmp_path: Path) -> None:
    own = files(tmp_path, issue("client.dc1.consul", CA))
    config = {"server": True, "bootstrap_expect": 3, "data_dir": "data", "verify_server_hostname": True,
              "ca_file": own.ca, "cert_file": own.cert_file, "key_file": own.key_file}  # fmt: skip
    warnings: list[str] = []
    assert usable_certificates(agent_of(config | {"encrypt": "A" * 32}), warnings.append) is None
    assert "any host with `encrypt` can become a server" in warnings[0]
    with pytest.raises(PkiError, match=f"is not a certificate for {SERVER}"):
        usable_certificates(agent_of(config), warnings.append)


def test_a_certificate_without_names_is_not_a_servers(tmp_path: Path) -> None:
    assert files(tmp_path, issue(SERVER, CA, has_names=False)).own_role() == "client"


def test_a_server_of_another_datacenter_needs_that_datacenters_name(tmp_path: Path) -> None:
    own, other = (files(tmp_path / name, issue(f"server.{name}.consul", CA)) for name in ("dc1", "dc2"))
    assert [own.verify(other.sign(b""), b"", name) for name in ("DC2", "dc3", "")] == ["server", "client", "client"]
    assert own.verify(own.sign(b""), b"", "dc2") == "client"


@pytest.mark.parametrize(
    ("config", "verifies", "is_ignored"),
    [
        ({"verify_outgoing": True, "ca_file": "ca.pem"}, True, False),
        ({"tls": {"defaults": {"verify_server_hostname": True, "ca_path": "cas"}}}, True, False),
        (
            {"verify_outgoing": True, "ca_file": "ca", "tls": {"internal_rpc": {"verify_outgoing": False}}},
            False,
            False,
        ),
        ({"ca_file": "ca.pem"}, False, False),
        ({"verify_outgoing": True}, False, True),
        ({"verify_outgoing": True, "server": True, "ca_file": "a", "cert_file": "b", "key_file": "c"}, False, True),
    ],
)
def test_verify_outgoing_applies_to_a_client_with_a_ca_and_otherwise_warns(
    config: dict[str, object], verifies: bool, is_ignored: bool
) -> None:
    agent = agent_of(config | {"encrypt": "A" * 32, "data_dir": "data"})
    assert (server_verifier(agent) is not None) == verifies
    assert any("verify_outgoing has no effect" in warning for warning in agent.warnings) == is_ignored
