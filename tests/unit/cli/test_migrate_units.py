"""The decisions of a migration under systemd. tests/packages/test_migration.py runs one."""

from pathlib import Path

import pytest

from cli.commands.migrate.units import settings
from cli.commands.migrate.units.consul_host import ConsulHost
from cli.commands.migrate.units.discovery import Program, Sidecar, sidecars_among
from cli.errors import UserFacingError
from node.backend.protocol.migration_rpcs import MigrationStatus
from node.config.consul.host import Host
from node.config.consul.merge import merge
from node.config.consul.translate import translate
from node.host.users import User
from node.migration.units.duties import Duty, duty_of
from raftstate.model.rows.migration import ConsulServers, Handover, Migration, Phase, Stage

TOKEN = "9f0c1a52-7d3e-4b68-a1f4-5c2e8d7b6a90"
SERVER = {
    "server": True,
    "bootstrap": True,
    "data_dir": "/opt/consul",
    "bind_addr": "10.0.0.1",
    "client_addr": "0.0.0.0",
    "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
    "pid_file": "/run/consul/pid",
    "log_file": "/var/log/consul/",
    "ca_file": "ca.pem",
    "tls": {"https": {"cert_file": "/certs/a.pem", "key_file": "/certs/a.key"}},
    "ports": {"https": 8501, "grpc": 8502, "grpc_tls": 8503, "server": 8310},
    "acl": {"enabled": True, "tokens": {"master": "short"}},
    "service": [{"name": "exporter", "meta": {"key_file": "not a path"}}],
}


def test_an_agent_uses_only_paths_that_its_unit_can() -> None:
    config = merge([SERVER, settings.for_package(SERVER, Path("/var/lib/lictor"))])
    agent = translate(config, Host("n1", [], "/"))
    assert (agent.data_dir, agent.pid_file, agent.initial_token) == ("/var/lib/lictor", "", "")
    assert agent.tables["log"]["file"] == "/var/log/lictor/agent.log"
    assert agent.tables["node"]["https_key_file"] == "/run/lictor-credentials/consul.tls.https.key_file.pem"
    assert sorted(settings.tls_files(SERVER).values()) == ["/certs/a.key", "/certs/a.pem", "ca.pem"]
    assert not [warning for warning in agent.warnings if "takes precedence" in warning]


def test_a_server_beside_consul_has_none_of_its_ports_and_services() -> None:
    config = settings.beside_consul(merge([SERVER]), 8311, ["10.0.0.1:8311", "10.0.0.2:8311"], TOKEN)
    agent = translate(config, Host("n1", [], "/"))
    assert {port for key, port in agent.tables["node"].items() if key.endswith("_port")} == {0, 8310}
    assert (agent.joining.port, agent.joining.bootstrap_expect) == (8311, 2)
    assert (agent.services, agent.initial_token) == ((), TOKEN)


@pytest.mark.parametrize(
    ("files", "config_format", "expected"),
    [
        (["d/a.hcl", "d/b.json"], "", ["a.hcl", "b.json"]),
        (["z.hcl", "d/a.hcl"], "", ["000-z.hcl", "001-a.hcl"]),
        (["c/a.hcl", "d/a.hcl"], "", ["000-a.hcl", "001-a.hcl"]),
        (["consul.conf"], "hcl", ["consul.conf.hcl"]),
    ],
)
def test_copies_are_merged_in_the_same_order(files: list[str], config_format: str, expected: list[str]) -> None:
    assert settings.copy_names([Path(file) for file in files], config_format) == expected


@pytest.mark.parametrize(
    ("words", "environment", "token"),
    [
        ("connect proxy -sidecar-for web", {"CONSUL_HTTP_TOKEN": "variable"}, "variable"),
        ("connect envoy --sidecar-for=web -token flag", {"CONSUL_HTTP_TOKEN": "variable"}, "flag"),
        ("connect envoy -token-file token -sidecar-for web -- -l debug", {}, "file"),
        ("connect envoy -sidecar-for web -token flag -token-file token", {}, "file"),
        ("connect envoy -sidecar-for web -token flag", {"CONSUL_HTTP_TOKEN_FILE": "token"}, "flag"),
        ("connect envoy -sidecar-for web", {"CONSUL_HTTP_TOKEN_FILE": "token", "CONSUL_HTTP_TOKEN": "a"}, "file"),
        ("connect envoy", {"CONNECT_SIDECAR_FOR": "web"}, ""),
    ],
)
def test_a_sidecar_keeps_its_token(words: str, environment: dict[str, str], token: str, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("file\n")
    programs = [Program("a.service", text.split(), environment, tmp_path, User()) for text in ("agent", words)]
    assert list(sidecars_among(programs)) == [Sidecar("a.service", "web", token)]


def test_a_gateway_is_not_left_behind_silently(tmp_path: Path) -> None:
    with pytest.raises(UserFacingError, match=r"edge\.service runs a gateway"):
        list(
            sidecars_among([Program("edge.service", ["connect", "envoy", "-gateway=ingress"], {}, tmp_path, User())])
        )


@pytest.mark.parametrize(
    ("phase", "attempt", "stage", "expected"),
    [
        (Phase.RUNNING, "first", Stage.LOADING, Duty.PREPARE),
        (Phase.DRAINING, "first", Stage.LOADING, Duty.HOLD_CLIENTS),
        (Phase.LOADED, "first", Stage.LOADED, Duty.HOLD_CLIENTS),
        (Phase.LOADED, "first", Stage.STOPPING, Duty.STOP_CONSUL),
        (Phase.RUNNING, "", Stage.CANCELLED, Duty.RUN_CONSUL),
        pytest.param(Phase.RUNNING, "second", Stage.STOPPING, Duty.RUN_CONSUL, id="resumed by an operator"),
    ],
)
def test_the_duty_during_a_handover(phase: Phase, attempt: str, stage: Stage, expected: Duty) -> None:
    migration = Migration(ConsulServers(()), phase=phase, attempt=attempt)
    status = MigrationStatus(migration, (), (), "", "allow", handover=Handover("first", (), 60.0, stage))
    assert duty_of(status) is expected


@pytest.mark.parametrize(("is_handed_over", "expected"), [(True, Duty.TAKE_OVER), (False, Duty.RUN_CONSUL)])
def test_a_host_that_was_off_tells_a_handover_from_an_abort(is_handed_over: bool, expected: Duty) -> None:
    assert duty_of(MigrationStatus(None, (), (), "", "allow", is_handed_over=is_handed_over)) is expected


@pytest.mark.parametrize(("debug_config", "is_required"), [({"VerifyIncoming": True}, True), ({"TLS": {}}, False)])
def test_https_requires_client_certificates_if_consuls_version_does(debug_config: dict, is_required: bool) -> None:
    config = merge([SERVER, {"verify_incoming": True, "verify_incoming_https": False}])
    host = ConsulHost(
        "consul.service", User(), Path("/"), {}, config, {}, (), settings.for_package(config, Path("/d"))
    )
    agent = translate(host.as_reported(debug_config).lictor_config, Host("n1", [], "/"))
    assert ("https_client_ca_file" in agent.tables["node"]) is is_required
    assert any("Up to Consul 1.11" in warning for warning in agent.warnings) is not is_required
