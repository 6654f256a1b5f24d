"""``lictor validate`` on a Consul agent's configuration."""

import tempfile
from pathlib import Path

import pytest

from cli.main import main

AGENT = """
server = true
bootstrap = true
data_dir = "data"
advertise_addr = "192.0.2.1"
raft_protocol = 3
"""


def test_a_directory_is_validated_as_one_configuration(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "agent.hcl").write_text(AGENT)
    (tmp_path / "check.json").write_text('{"check": {"name": "disk", "ttl": "10s"}}')
    (tmp_path / "web.hcl").write_text('service { name = "web" port = 80 }')
    assert main(["validate", str(tmp_path)]) == 0
    printed = capsys.readouterr().out
    assert "Not needed here: raft_protocol: raft timings" in printed
    assert printed.endswith("Configuration is valid!\n")


def test_bootstrap_entries_in_an_agent_configuration_are_validated(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "agent.hcl").write_text('server = true bootstrap = true data_dir = "/var/lib/lictor"')
    entries = tmp_path / "entries.hcl"
    gateway = 'kind = "ingress-gateway" name = "edge" listeners = [{ port = 8080 services = [{ name = "shop" }] }]'
    entries.write_text(f"config_entries {{ bootstrap {{ {gateway} }} }}")
    assert main(["validate", str(tmp_path)]) == 0
    entries.write_text(f"config_entries {{ bootstrap {{ {gateway} tls {{ tls_min_version = 1 }} }} }}")
    capsys.readouterr()
    assert main(["validate", str(tmp_path)]) == 1
    assert "config_entries.bootstrap[0]: ingress-gateway 'edge': TLS.TLSMinVersion" in capsys.readouterr().err


def test_a_file_with_only_a_misspelled_key_is_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "agent.hcl").write_text('datacentr = "dc1"')
    assert main(["validate", str(tmp_path)]) == 1
    assert "datacentr: unknown key; did you mean 'datacenter'?" in capsys.readouterr().err


def test_rejected_and_unnecessary_settings_are_reported(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "agent.hcl").write_text(AGENT)
    (tmp_path / "more.json").write_text('{"read_replica": true, "auto_config": {"enabled": true}, "dns_confg": {}}')
    assert main(["validate", "-quiet", str(tmp_path)]) == 1
    printed = capsys.readouterr()
    assert "raft_protocol" in printed.out
    assert [line.partition(":")[0] for line in printed.err.splitlines()] == ["dns_confg", "auto_config.enabled"]
    assert "give this agent the servers' `acl` settings" in printed.err
    assert "Warning: read_replica has no effect: every server becomes a voter" in printed.out


def test_no_problem_hides_another(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "data" / "serf").mkdir(parents=True)
    (tmp_path / "broken.hcl").write_text("ports {")
    (tmp_path / "agent.hcl").write_text(f"""
        server = true bootstrap_expect = 3 data_dir = "{tmp_path}/data" bind_addr = "127.0.0.1" node_name = "a b"
        recursors = ["not an address"] watches = [{{ type = "key" }}] ui = true ui = true
        check {{ name = "disk" args = ["df"] interval = "1s" }}
        config_entries {{ bootstrap {{ kind = "sameness-group" name = "all" }} }}
    """)
    assert main(["validate", str(tmp_path)]) == 1
    printed = capsys.readouterr()
    for problem in (
        "broken.hcl",
        "encrypt: is",
        "node_name:",
        "recursors:",
        "watches[0]",
        "bootstrap[0]",
        "ui is given",
    ):
        assert printed.err.count(problem) == 1, (problem, printed.err)
    assert "holds Consul data" in printed.out
    assert "disk would be rejected" in printed.out


def test_the_format_flag_applies_to_any_file_name(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "agent.conf").write_text(AGENT)
    assert main(["validate", "-config-format", "hcl", str(tmp_path)]) == 0
    assert main(["validate", "-config-format", "yaml", str(tmp_path)]) == 2
    assert "must be hcl or json" in capsys.readouterr().err


def test_locally_readable_certificates_are_validated(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    tls = 'ports { https = 8501 }\ntls { https { cert_file = "CERT" key_file = "CERT" } }\n'
    (tmp_path / "agent.hcl").write_text(AGENT + tls.replace("CERT", f"{tmp_path}/no.pem"))
    assert main(["validate", "-quiet", str(tmp_path / "agent.hcl")]) == 0, "they may be on another host"
    (tmp_path / "empty.pem").touch()
    (tmp_path / "agent.hcl").write_text(AGENT + tls.replace("CERT", f"{tmp_path}/empty.pem"))
    assert main(["validate", "-quiet", str(tmp_path / "agent.hcl")]) == 1
    assert f"{tmp_path}/empty.pem is empty" in capsys.readouterr().err


SIDECAR_PROXY = 'service { name = "a", port = 80, connect { sidecar_service { proxy { %s } } } }'
DEEP_CONFIG = "config = " + "{ a = " * 33 + "1" + " }" * 33


@pytest.mark.parametrize(
    ("definition", "problem"),
    [
        ('service { name = "a", tags = ["x\\x00y"] }', "control character"),
        ('service { name = "a:b", port = 80, connect { sidecar_service {} } }', "':'"),
        (f'service {{ name = "a" }} check {{ name = "{"x" * 300}", ttl = "9s" }}', "longer than 255"),
        (SIDECAR_PROXY % DEEP_CONFIG, "Proxy.Config of service 'a-sidecar-proxy' is nested deeper than 32 levels"),
        (SIDECAR_PROXY % f'upstreams = [{{ destination_name = "b", {DEEP_CONFIG} }}]', "Proxy.Upstreams[0].Config"),
    ],
    ids=["tag", "sidecar", "check", "config", "upstream"],
)
def test_the_catalogs_rules_are_applied(
    definition: str, problem: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "definition.hcl"
    file.write_text(definition)
    assert main(["validate", str(file)]) == 1
    assert problem in capsys.readouterr().err
    file.write_text(f'data_dir = "{tmp_path}"\n{definition}')
    assert main(["validate", str(file)]) == 0, "the agent starts without it"
    assert "it will not be registered" in capsys.readouterr().err


def test_bootstrap_entries_are_written_in_order_to_a_new_cluster(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    defaults = '{ kind = "service-defaults" name = "api" protocol = "http" }'
    router = '{ kind = "service-router" name = "api" routes = [{ destination { num_retries = 2 } }] }'
    warning = "Warning: config_entries.bootstrap[0]: a new cluster would reject it: "
    for entries, warns in (f"{defaults}, {router}", False), (f"{router}, {defaults}", True):
        (tmp_path / "agent.hcl").write_text(f"{AGENT} config_entries {{ bootstrap = [{entries}] }}")
        assert main(["validate", str(tmp_path)]) == 0
        printed = capsys.readouterr().out
        assert (warning in printed, printed.count("would reject")) == (warns, int(warns))


def test_a_sidecar_is_validated_as_its_registration_would(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sidecar = 'sidecar_service { check { name = "open" tcp = "localhost:1" } }'  # it has no interval
    (tmp_path / "agent.hcl").write_text(f'{AGENT} service {{ name = "web" port = 80 connect {{ {sidecar} }} }}')
    assert main(["validate", str(tmp_path)]) == 0
    assert "it will not be registered: its sidecar is invalid: check 'open'" in "".join(capsys.readouterr())


def test_without_a_temporary_directory_it_uses_shared_memory_or_names_the_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def read_only_root() -> str:
        raise FileNotFoundError("No usable temporary directory found")

    file = tmp_path / "agent.hcl"
    file.write_text(AGENT)
    monkeypatch.setattr(tempfile, "gettempdir", read_only_root)
    monkeypatch.setattr("node.host.temporary.MEMORY", str(tmp_path))
    assert main(["validate", str(file)]) == 0
    monkeypatch.setattr("node.host.temporary.MEMORY", str(tmp_path / "missing"))
    assert main(["validate", str(file)]) == 1
    assert "set TMPDIR to a writable directory" in capsys.readouterr().err


@pytest.mark.parametrize(
    "files",
    [
        {"agent.hcl": AGENT},
        {"agent.hcl": AGENT + "read_replica = true", "empty.hcl": ""},
        {"web.hcl": 'service { name = "web" port = 80 }', "empty.hcl": ""},
    ],
)
def test_quiet_prints_nothing_for_valid_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], files: dict[str, str]
) -> None:
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert main(["validate", str(tmp_path)]) == 0
    assert len("".join(capsys.readouterr()).splitlines()) > 1, "it has a note or a warning"
    assert main(["validate", "-quiet", str(tmp_path)]) == 0
    assert capsys.readouterr() == ("", "")

    (tmp_path / "broken.hcl").write_text("ports {")
    assert main(["validate", str(tmp_path)]) == 1
    printed = capsys.readouterr()
    assert main(["validate", "-quiet", str(tmp_path)]) == 1
    assert capsys.readouterr() == printed
