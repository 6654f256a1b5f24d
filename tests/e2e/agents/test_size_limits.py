"""``limits.kv_max_value_size`` and ``limits.txn_max_req_len`` decide what an agent accepts, not what it reads."""

import base64
import json
import random
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.commands.migrate.check import _value_limit_blockers
from cli.errors import Rejected, UserFacingError
from node.config.settings import VALUE_BYTES_MAX
from tests.support.nodes.agent_process import LICTOR, AgentProcess
from tests.support.ports import free_ports
from tests.support.promises import wait_until

pytestmark = pytest.mark.slow

KEY = base64.b64encode(bytes(range(32))).decode()
GET = {"KV": {"Verb": "get", "Key": "state"}}
LARGEST = random.Random(0).randbytes(VALUE_BYTES_MAX)


class Agent:
    def __init__(self, directory: Path, name: str, **config) -> None:
        self.ports = dict(zip(("http", "dns", "server", "serf_lan"), free_ports(4), strict=True))
        self.address = f"127.0.0.1:{self.ports['http']}"
        self.api = Api(self.address)
        self._file = directory / f"{name}.json"
        self._config = config | {"node_name": name, "data_dir": str(directory / name), "ports": self.ports}

    def start(self, **limits: int) -> AgentProcess:
        self._file.write_text(json.dumps(self._config | {"bind_addr": "127.0.0.1", "encrypt": KEY, "limits": limits}))
        return AgentProcess(self._file.with_suffix(".log"), f"-config-file={self._file}")

    def wait(self) -> None:
        wait_until(self._is_ready)

    def _is_ready(self) -> bool:
        with suppress(UserFacingError):
            return self.status("/v1/kv/up", b"1") == 200
        return False

    def read(self, key: str) -> bytes | None:
        with suppress(UserFacingError):
            return base64.b64decode(self.api.get(f"/v1/kv/{key}", {"stale": ""}).json()[0]["Value"])
        return None

    def status(self, path: str, body) -> int:
        try:
            return self.api.put(path, body).status
        except Rejected as error:
            return error.status

    def run(self, *arguments: str) -> bytes:
        command = [*LICTOR, *arguments[:2], f"-http-addr={self.address}", *arguments[2:]]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout


def transaction(values: int, size: int) -> list[dict]:
    value = base64.b64encode(bytes(size)).decode()
    return [{"KV": {"Verb": "set", "Key": f"txn/{number}", "Value": value}} for number in range(values)]


def test_the_transaction_limit_can_be_raised_and_lowered(tmp_path: Path) -> None:
    server = Agent(tmp_path, "server", server=True, bootstrap_expect=1)
    with server.start(txn_max_req_len=4_000_000):
        server.wait()
        assert server.status("/v1/txn", transaction(9, 300_000)) == 200
        assert server.status("/v1/txn", transaction(11, 300_000)) == 413
        assert server.status("/v1/txn", transaction(1, 600_000)) == 413
    with server.start(txn_max_req_len=10_000, kv_max_value_size=1000):
        server.wait()
        assert server.status("/v1/txn", transaction(5, 1000)) == 200
        assert server.status("/v1/txn", transaction(10, 1000)) == 413


def test_the_value_limit_can_be_raised_and_lowered_and_values_stay_readable(tmp_path: Path) -> None:
    leader = Agent(tmp_path, "leader", server=True, bootstrap_expect=1)
    join = [f"127.0.0.1:{leader.ports['serf_lan']}"]
    follower = Agent(tmp_path, "follower", server=True, retry_join=join)
    client = Agent(tmp_path, "client", retry_join=join)
    backup = tmp_path / "backup.snap"
    export = tmp_path / "export.json"
    with leader.start(kv_max_value_size=VALUE_BYTES_MAX), ExitStack() as others:
        leader.wait()
        assert leader.status("/v1/kv/state", LARGEST + b"1") == 413
        assert leader.status("/v1/kv/state", LARGEST) == 200
        assert _value_limit_blockers({"KVMaxValueSize": 2 << 20}, leader.api) == []
        others.enter_context(client.start())
        client.wait()
        assert client.status("/v1/kv/other", bytes(600_000)) == 413
        export.write_bytes(client.run("kv", "export", "state"))
        leader.run("kv", "import", "-prefix=copy", f"@{export}")
        client.run("snapshot", "save", str(backup))
        others.enter_context(follower.start(kv_max_value_size=1000))
        for agent in (follower, client):
            wait_until(lambda agent=agent: agent.read("copy/state") == LARGEST)
            results = agent.api.put("/v1/txn", [GET, {"KV": {"Verb": "get", "Key": "up"}}]).json()["Results"]
            assert [base64.b64decode(row["KV"]["Value"]) for row in results] == [LARGEST, b"1"]
        assert leader.status("/v1/txn", [*transaction(1, 1), *[GET] * 6]) == 413

    with leader.start(kv_max_value_size=1000), follower.start():
        leader.wait()
        assert leader.read("state") == LARGEST
        assert "limits values to 1000 bytes" in _value_limit_blockers({"KVMaxValueSize": 2 << 20}, leader.api)[0]
        assert leader.status("/v1/kv/state", bytes(1001)) == 413
        assert leader.status("/v1/txn", transaction(1, 1001)) == 413
        assert leader.status("/v1/kv/state", bytes(1000)) == 200
        service = {"Service": "web", "Tags": [f"{number:0100}" for number in range(2000)]}
        assert leader.status("/v1/catalog/register", {"Node": "n", "Address": "127.0.0.1", "Service": service}) == 200
        leader.run("snapshot", "restore", str(backup))
        for agent in (leader, follower):
            wait_until(lambda agent=agent: agent.read("state") == LARGEST)
