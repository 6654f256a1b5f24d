"""Files and flags that are probably mistakes, but need not stop a command or an agent."""

import json
from pathlib import Path
from typing import Any

import pytest

from cli.commands.agent import consul as agent_consul
from cli.errors import UsageError
from cli.main import main
from node.api.client.tls import client_context
from node.api.client.tls_settings import TlsSettings
from node.config.consul.agent import ConsulAgent
from node.processes.startup.configured import ConfiguredAgent
from node.security.tls.certificates import create_node_ca
from tests.support.api.fake_agent import agent
from tests.support.api.http_api import serving

UPSTREAM = '{"destination_name": "db", "local_bind_port": 9001, %s}'
SIDECAR = '"connect": {"sidecar_service": {"proxy": {"upstreams": [%s]}}}'
MISTAKES = {
    "left out of DNS": '"address": "https://status.example/health", "connect": {"sidecar_service": {}}',
    "must not have a scheme": '"check": {"tcp": "tcp://127.0.0.1:1", "interval": "1h"}',
    "is not a URL": '"check": {"http": "/health", "interval": "1h"}',
    "has no unit": '"check": {"ttl": 30000}',
    "given twice": '"port": 81',
    "DestinationType": SIDECAR % (UPSTREAM % '"destination_type": "prepared_query"'),
    "has a port": SIDECAR % (UPSTREAM % '"local_bind_address": "127.0.0.1:9001"'),
}


def started_with(directory: Path, service: str, monkeypatch: pytest.MonkeyPatch) -> list[ConsulAgent]:
    """Return the configuration that ``lictor agent`` runs with, in a list that is empty if it does not start."""
    started: list[ConsulAgent] = []
    monkeypatch.setattr(agent_consul, "_run", lambda args, agent, *_: started.append(agent))
    (directory / "web.json").write_text(f'{{"service": {{"name": "web", "port": 80, {service}}}}}')
    main(["agent", "-dev", "-config-dir", str(directory)])
    return started


@pytest.mark.parametrize(("warning", "service"), MISTAKES.items(), ids=MISTAKES)
async def test_a_mistake_in_one_service_does_not_stop_the_agent(
    warning: str, service: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (started,) = started_with(tmp_path, service, monkeypatch)
    assert [warning in one for one in started.warnings] == [True]
    async with serving(tmp_path / "data") as node:
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(started)
        await configured.close()
        assert "web" in node.agent.local.services


async def test_a_malformed_check_address_does_not_stop_the_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (started,) = started_with(tmp_path, '"check": {"tcp": "tcp://no-port", "interval": "1h"}', monkeypatch)
    assert ["The check will always fail" in one for one in started.warnings] == [True]
    async with serving(tmp_path / "data") as node:
        configured = ConfiguredAgent(node.agent, None)
        await configured.apply(started)
        await configured.close()
        assert node.agent.local.health("web")[0] == "critical"


def test_validate_skips_an_empty_file_in_a_directory(tmp_path: Path, capsys: Any) -> None:
    (tmp_path / "web.hcl").write_text('service { name = "web" }')
    (tmp_path / "later.hcl").write_text("# nothing yet\n")
    assert main(["validate", str(tmp_path)]) == 0
    assert "later.hcl is empty" in capsys.readouterr().err


def test_an_empty_file_creates_an_empty_policy_but_erases_no_rules(tmp_path: Path, capsys: Any) -> None:
    (file := tmp_path / "rules.hcl").write_text("")
    row = {"ID": "6b1d0c52-0000-4000-8000-000000000001", "Name": "p", "Rules": 'acl = "read"'}
    with agent(lambda n, path: (200, json.dumps(row).encode())) as fake:
        flags = ["-name", "p", "-rules", f"@{file}", "-http-addr", fake.address]
        assert main(["acl", "policy", "create", *flags]) == 0
        assert "is empty: the policy grants nothing" in capsys.readouterr().err
        assert main(["acl", "policy", "update", *flags]) == 2


def test_values_are_printed_as_json(capsys: Any) -> None:
    row = {"Name": "ci", "Local": False, "Config": {"BoundAudiences": ["lictor"], "Verbose": True}}
    with agent(lambda n, path: (200, json.dumps(row).encode())) as fake:
        assert main(["acl", "auth-method", "read", "-name", "ci", "-http-addr", fake.address]) == 0
    printed = dict(line.split(":", 1) for line in capsys.readouterr().out.splitlines())
    assert (json.loads(printed["Config"]), json.loads(printed["Local"])) == (row["Config"], False)


def test_a_ca_directory_may_hold_other_files(tmp_path: Path) -> None:
    (tmp_path / "README").write_text("Certificates go here.")
    with pytest.raises(UsageError, match="has no certificate"):
        client_context(TlsSettings(ca_path=str(tmp_path)))
    create_node_ca(tmp_path)
    assert client_context(TlsSettings(ca_path=str(tmp_path))).cert_store_stats()["x509_ca"] == 1
