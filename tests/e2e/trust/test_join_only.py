"""``lictor agent -join-only`` on a host whose ports Consul's agent still has."""

import base64
import json
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.nodes.dev_agent import LICTOR, dev_agent
from tests.support.ports import free_ports

pytestmark = pytest.mark.slow

PREVIOUS_KEY, CURRENT_KEY = (base64.b64encode(letter * 32).decode() for letter in (b"a", b"b"))


def test_it_joins_with_consuls_keyring_and_leaves_consuls_ports_and_files_alone(tmp_path: Path) -> None:
    (join_port,) = free_ports(1)
    data_dir = tmp_path / "data"
    (data_dir / "serf").mkdir(parents=True)
    (data_dir / "serf/local.keyring").write_text(json.dumps([CURRENT_KEY, PREVIOUS_KEY]))
    (data_dir / "serf/local.snapshot").touch()
    server = ("-node=server", f"-encrypt={CURRENT_KEY}", f"-serf-lan-port={join_port}")
    with dev_agent(tmp_path, *server), socket.create_server(("127.0.0.1", 0)) as consul:
        port = consul.getsockname()[1]
        flags = ("-node=host", "-bind=127.0.0.1", f"-data-dir={data_dir}", f"-pid-file={tmp_path}/consul.pid")
        joining = (f"-encrypt={PREVIOUS_KEY}", f"-serf-lan-port={port}", f"-retry-join=127.0.0.1:{join_port}")
        command = (*LICTOR, "agent", "-join-only", *flags, *joining)
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "has joined the cluster" in done.stdout + done.stderr
    assert not (tmp_path / "consul.pid").exists()
    assert not list(data_dir.rglob("adopted-from-consul"))
