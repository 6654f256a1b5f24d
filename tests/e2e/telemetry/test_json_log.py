"""With ``log_json``, everything that an agent prints is JSON."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes.released import ROOT, command
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow
WATCH = {"type": "nodes", "args": ["echo", "from the handler"]}


@pytest.mark.parametrize(
    ("settings", "awaited"),
    [
        ({"encrypt": "A" * 43 + "=", "retry_join": ["127.0.0.1:1"]}, "is looking for its cluster"),
        ({"server": True, "bootstrap_expect": 1, "watches": [WATCH]}, "from the handler"),
        ({"sever": True}, "unknown key"),
    ],
    ids=["joining", "running", "invalid"],
)
def test_every_line_is_json(tmp_path: Path, settings: dict[str, Any], awaited: str) -> None:
    ports = dict(zip(("http", "server", "serf_lan"), free_ports(3), strict=True)) | {
        "dns": -1,
        "serf_wan": -1,
        "grpc": -1,
    }
    noisy = {"disable_update_check": True, "telemetry": {"statsd_address": "a:1"}}
    config = {"log_json": True, "bind_addr": "127.0.0.1", "data_dir": str(tmp_path / "data"), "ports": ports}
    (tmp_path / "agent.json").write_text(json.dumps(config | noisy | settings))
    log = tmp_path / "agent.log"
    arguments = command(ROOT, "-m", "cli", "agent", "-config-dir", str(tmp_path))
    with log.open("wb") as output, subprocess.Popen(arguments, stdout=output, stderr=output) as agent:
        try:
            wait_until(lambda: awaited in log.read_text(), 2 * PATIENCE_S, explain=log.read_text)
        finally:
            agent.terminate()
    print(log.read_text())
    assert all(json.loads(line)["@message"] for line in log.read_text().splitlines())
