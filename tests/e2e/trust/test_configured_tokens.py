"""Agent tokens that come from a Consul configuration file."""

import contextlib
import json
import uuid

import pytest

from cli.api.client import Api
from cli.errors import Rejected, UserFacingError
from tests.support.nodes.agent_process import AgentProcess
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

ROOT = str(uuid.UUID(int=1 << 64))


def _writes(api):
    try:
        return api.put("/v1/kv/key", b"1").json()
    except UserFacingError:
        return False


def test_a_token_that_is_removed_from_the_file_stops_applying(tmp_path):
    ports = dict(zip(("http", "dns", "server", "serf_lan"), free_ports(4), strict=True))
    anonymous, root = Api(f"127.0.0.1:{ports['http']}"), Api(f"127.0.0.1:{ports['http']}", token=ROOT)

    @contextlib.contextmanager
    def agent(**tokens):
        acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": ROOT, **tokens}}
        config = {"server": True, "bootstrap_expect": 1, "bind_addr": "127.0.0.1", "ports": ports, "acl": acl}
        (file := tmp_path / "agent.json").write_text(json.dumps(config | {"data_dir": str(tmp_path / "data")}))
        with AgentProcess(tmp_path / "log", f"-config-file={file}"):
            wait_until(lambda: _writes(root))
            yield

    with agent(default=ROOT):
        wait_until(lambda: _writes(anonymous))
    with agent():
        with pytest.raises(Rejected, match="Permission denied"):
            anonymous.get("/v1/kv/key")
        root.put("/v1/agent/token/default", {"Token": ROOT})
    with agent():
        assert _writes(anonymous), "a token that was set through the API is kept"


def test_a_replaced_management_token_is_not_stored_and_locks_nobody_out(tmp_path):
    ports = dict(zip(("http", "dns", "server", "serf_lan"), free_ports(4), strict=True))
    second = str(uuid.UUID(int=2 << 64))
    old, new = (Api(f"127.0.0.1:{ports['http']}", token=secret) for secret in (ROOT, second))
    log = tmp_path / "log"

    def agent(secret):
        acl = {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": secret}}
        config = {"server": True, "bootstrap_expect": 1, "bind_addr": "127.0.0.1", "ports": ports, "acl": acl}
        (file := tmp_path / "agent.json").write_text(json.dumps(config | {"data_dir": str(tmp_path / "data")}))
        return AgentProcess(log, f"-config-file={file}")

    with agent(ROOT):
        wait_until(lambda: _writes(old))
        path = f"/v1/acl/token/{old.get('/v1/acl/token/self').json()['AccessorID']}"
    assert "is not stored" not in log.read_text()
    with agent(second):
        wait_until(lambda: _writes(new) and "is not stored" in log.read_text())
        assert second not in log.read_text()
        with pytest.raises(Rejected, match="last stored management token"):
            new.write("DELETE", path)
        with pytest.raises(Rejected, match="last stored management token"):
            new.put(path, {"Policies": []})
        new.put("/v1/acl/token", {"SecretID": second, "Policies": [{"Name": "global-management"}]})
        new.write("DELETE", path)
    with agent(""):
        wait_until(lambda: _writes(new))
        assert not _writes(old)
