"""The cluster, applications and seeds of the addressing tests."""

import json
import os
import subprocess
import sys
from typing import Any

from tests.hosts import naming_apps
from tests.hosts.cluster import LICTOR, environment, wait_until
from tests.support.system.hosts import Host

SEEDS = [int(seed) for seed in os.environ.get("LICTOR_SEEDS", "1,2").split(",")]
APPS = (sys.executable, "-P", naming_apps.__file__)


class Cluster:
    """A development agent, and the programs on its host."""

    def __init__(self, host: Host, nameserver: str) -> None:
        self.host, self._resolv = host, host.directory / "resolv.conf"
        self._resolv.write_text(f"nameserver {nameserver}\n")
        self.start("agent", *LICTOR, "agent", "-dev", "-bind", host.address, "-hcl", 'alt_domain = "alt.example"')
        wait_until(host.agent_is_ready)

    def start(self, name: str, *command: str, **options: Any) -> subprocess.Popen[Any]:
        mount = "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', str(self._resolv)
        with (self.host.directory / f"{name}.log").open("w") as log:
            return self.host.start(*mount, *command, env=environment(), **{"stdout": log, "stderr": log, **options})

    def wait_ready(self, name: str) -> None:
        wait_until(lambda: "is ready" in (self.host.directory / f"{name}.log").read_text())

    def api(self, path: str, body: object = None, method: str = "PUT") -> Any:
        command = "curl", "-s", "--fail-with-body", "--retry", "60", "--retry-delay", "1", "--retry-connrefused"
        done = self.host.run(*command, "-X", method, "-d", json.dumps(body or {}), f"127.0.0.1:8500/v1/{path}")
        return json.loads(done.stdout or "null")

    def entry(self, kind: str, name: str, **fields: Any) -> None:
        self.api("config", {"Kind": kind, "Name": name, **fields})

    def intention(self, service: str, is_allowed: bool, **source: str) -> None:
        action = "allow" if is_allowed else "deny"
        self.entry("service-intentions", service, Sources=[{"Name": "web", "Action": action, **source}])
