"""Until an upgrade to 0.14.0 is finalized, ``apply`` and ``export`` use only what that cluster can store."""

import json

import pytest

from cli.api.client import Api
from cli.main import main
from tests.support.nodes.cluster import make_config
from tests.support.nodes.released import V0_13, Agent, agents, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

SERVER = "server-1"
ENTRY = {"Kind": "service-intentions", "Name": "shop", "Sources": [{"Name": "web", "Action": "allow"}]}


def test_an_entry_with_meta_is_applied_and_exported_as_before(tmp_path, capsys):
    config = make_config(tmp_path, 1, 0).path
    (port,) = free_ports(1)
    config.write_text(config.read_text().replace("http_port = 0", f"http_port = {port}"))
    api = Api(f"127.0.0.1:{port}", wait_s=PATIENCE_S)
    flags = ("-http-addr", api.address)
    with agents() as running:
        for code in (released(V0_13), released()):
            if SERVER in running:
                running.pop(SERVER).end()
            running[SERVER] = Agent(code, config, SERVER)
            wait_until(lambda: api.is_reachable() and api.get("/v1/connect/ca/roots").json()["Roots"])
        file = tmp_path / "shop.json"
        file.write_text(json.dumps({**ENTRY, "Meta": {"owner": "ci"}}))
        assert main(["apply", *flags, "-f", str(file)]) == 0
        assert "service-intentions" not in capsys.readouterr().out
        assert main(["export", *flags, "-format", "json", "intentions"]) == 0
        assert list(json.loads(capsys.readouterr().out)) == ["Intentions"]
        file.write_text(json.dumps({"Kind": ENTRY["Kind"], "Name": "shop", "Meta": {"owner": "ops"}}))
        assert main(["apply", *flags, "-f", str(file)]) != 0
        assert "has a Meta without Sources" in capsys.readouterr().err
