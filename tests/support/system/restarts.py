"""A client agent under systemd, of Lictor or of Consul, and what its clients see while it restarts."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec

from tests.support.system import steady_clients
from tests.support.system.machines import Machine, Machines

CONFIG = "/etc/agent.json"
SETTINGS = {
    "data_dir": "/var/lib/lictor/agent",
    "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=",
    "leave_on_terminate": False,
    "disable_update_check": True,
}
CONSUL_UNIT = f"""
[Unit]
StartLimitIntervalSec=0
[Service]
ExecStart=/usr/local/bin/consul agent -config-file {CONFIG}
KillMode=process
Restart=on-failure
"""
CURL = "curl -sf -m 20 localhost:8500/v1"


class Outcome(msgspec.Struct):
    """What `steady_clients` has printed."""

    sent: int
    """Of each kind."""
    requests: dict[str, int]
    queries: dict[str, int]
    """The failures, by error."""
    refused_s: float
    wait_s: float
    """The longest time that a successful call took."""
    has_lost_lock: bool = False


class Restarts:
    """A server and a client agent, each on a new machine. ``consul``: its program, to run that instead of Lictor."""

    def __init__(self, machines: Machines, name: str, consul: str = "") -> None:
        self._consul = consul
        self._unit = "consul" if consul else "lictor-agent"
        server = machines.add(f"{name}-server")
        self._client = machines.add(f"{name}-client")
        self._start(server, server=True, bootstrap_expect=1)
        self._start(self._client, retry_join=[server.host.address], service={"name": "web", "port": 80})
        self._client.wait_for(f"{CURL}/kv/probe -X PUT -d 1")

    def _start(self, machine: Machine, **settings: Any) -> None:
        machine.write(CONFIG, json.dumps(SETTINGS | settings | {"bind_addr": machine.host.address}).encode())
        if self._consul:
            machine.write("/usr/local/bin/consul", Path(self._consul).read_bytes())
            machine.write("/etc/systemd/system/consul.service", CONSUL_UNIT.encode())
            machine.shell("chmod +x /usr/local/bin/consul")
        else:
            machine.write("/etc/default/lictor", f'AGENT_OPTIONS="-config-file {CONFIG}"\n'.encode())
        machine.shell(f"systemctl start {self._unit}")

    def disable_store(self) -> None:
        """From now on, systemd keeps no sockets, like a container's runtime."""
        folder = f"/etc/systemd/system/{self._unit}.service.d"
        self._client.shell(f"mkdir -p {folder}")
        self._client.write(f"{folder}/store.conf", b"[Service]\nFileDescriptorStoreMax=0\n")
        self._client.shell(f"systemctl daemon-reload; systemctl stop {self._unit}; systemctl start {self._unit}")

    def restart(self) -> Outcome:
        """Restart the agent once, while a session on it holds a lock."""
        client = self._client
        self._wait_until_healthy()
        session = json.loads(client.wait_for(f"{CURL}/session/create -X PUT"))["ID"]
        client.wait_for(f"{CURL}/kv/lock/{session}?acquire={session} -X PUT | grep true")
        command = (sys.executable, "-P", steady_clients.__file__, "127.0.0.1", "8500", "8600")
        with client.host.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as calls:
            assert calls.stdout is not None
            assert calls.stdout.readline() == b"ready\n"
            client.shell(f"systemctl restart {self._unit}")
            self._wait_until_healthy()
            outcome = msgspec.json.decode(calls.communicate()[0], type=Outcome)
        (lock,) = json.loads(client.wait_for(f"{CURL}/kv/lock/{session}"))
        outcome.has_lost_lock = lock.get("Session") != session
        return outcome

    def _wait_until_healthy(self) -> None:
        self._client.wait_for(f"{CURL}/health/service/web?passing | grep web")
