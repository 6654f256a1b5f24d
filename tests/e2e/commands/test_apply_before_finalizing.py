"""Until an upgrade to 0.14.0 is finalized, ``apply`` and ``export`` use only what that cluster can store."""

import json

import pytest

from cli.api.client import Api
from cli.main import main
from tests.support.nodes.agent_process import AgentProcess
from tests.support.nodes.cluster import make_config
from tests.support.nodes.released import V0_13, Agent, agents, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

SERVER = "server-1"
ENTRY = {"Kind": "service-intentions", "Name": "shop", "Sources": [{"Name": "web", "Action": "allow"}]}


def test_an_entry_with_meta_is_applied_and_exported_as_before(tmp_path, capsys):
    config = make_config(tmp_path, 1, 1).path
    ports = free_ports(2)
    for port in ports:
        config.write_text(config.read_text().replace("http_port = 0", f"http_port = {port}\ngrpc_port = 0", 1))
    api, upgraded = (Api(f"127.0.0.1:{port}", wait_s=PATIENCE_S) for port in ports)
    with agents() as running:
        for code in (released(V0_13), released()):
            if SERVER in running:
                running.pop(SERVER).end()
            running[SERVER] = Agent(code, config, SERVER)
            wait_until(lambda: api.is_reachable() and api.get("/v1/connect/ca/roots").json()["Roots"])
        check_apply_and_export(tmp_path, capsys, api)
        with AgentProcess(tmp_path / "client.log", "-config", str(config), "-node", "client-1"):
            wait_until(upgraded.is_reachable)
            check_apply_and_export(tmp_path, capsys, upgraded)


def check_apply_and_export(tmp_path, capsys, api):
    flags = ("-http-addr", api.address)
    file = tmp_path / "shop.json"
    file.write_text(json.dumps({**ENTRY, "Meta": {"owner": api.address}}))
    assert main(["apply", *flags, "-f", str(file)]) == 0
    assert "service-intentions" not in capsys.readouterr().out
    assert main(["export", *flags, "-format", "json", "intentions"]) == 0
    assert list(json.loads(capsys.readouterr().out)) == ["Intentions"]
    file.write_text(json.dumps({"Kind": ENTRY["Kind"], "Name": "shop", "Meta": {"owner": "ops"}}))
    assert main(["apply", *flags, "-f", str(file)]) != 0
    assert "has a Meta without Sources" in capsys.readouterr().err
