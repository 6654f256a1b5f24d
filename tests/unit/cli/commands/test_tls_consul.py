"""``consul tls``: files with the names that Consul's configuration files have, for HTTPS."""

import sys
from pathlib import Path

import pytest
from cryptography import x509

from cli.main import main


@pytest.fixture(autouse=True)
def called_as_consul(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["consul"])


def test_the_files_are_where_scripts_expect_them(tmp_path: Path) -> None:
    assert main(["tls", "ca", "create", "-domain=example"]) == 0
    for _ in range(2):
        assert main(["tls", "cert", "create", "-server", "-domain=example", "-dc=dc2", "-node", "a",
                     "-additional-ipaddress", "10.0.0.1"]) == 0  # fmt: skip
    assert {file.name for file in tmp_path.iterdir()} == {
        "example-agent-ca.pem", "example-agent-ca-key.pem",
        "dc2-server-example-0.pem", "dc2-server-example-0-key.pem",
        "dc2-server-example-1.pem", "dc2-server-example-1-key.pem",
    }  # fmt: skip
    assert (tmp_path / "dc2-server-example-0-key.pem").stat().st_mode & 0o077 == 0
    ca, made = (
        x509.load_pem_x509_certificate((tmp_path / name).read_bytes())
        for name in ("example-agent-ca.pem", "dc2-server-example-1.pem")
    )
    made.verify_directly_issued_by(ca)
    names = made.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["a.server.dc2.example", "server.dc2.example", "localhost"]
    assert [str(one) for one in names.get_values_for_type(x509.IPAddress)] == ["127.0.0.1", "10.0.0.1"]
    assert 364 <= (made.not_valid_after_utc - made.not_valid_before_utc).days <= 366


def test_missing_and_existing_files_are_reported(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["tls", "cert", "create", "-client"]) == 1
    assert "consul tls ca create" in capsys.readouterr().err
    assert main(["tls", "cert", "create"]) == 1
    assert main(["tls", "ca", "create"]) == 0
    assert main(["tls", "ca", "create"]) == 1
    assert "consul-agent-ca.pem exists" in capsys.readouterr().err
