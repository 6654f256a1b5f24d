"""Consul's built-in proxy for the data plane's benchmark: an agent, and a proxy on each side.

Set ``CONSUL_PROGRAM`` to the executable. The agent persists nothing and allows every call, and its CPU time is not
counted.
"""

import json
import os
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from pathlib import Path

READY_S = 60.0


def start(
    directory: Path, app_port: int, ports: Sequence[int]
) -> tuple[subprocess.Popen[bytes], list[subprocess.Popen[bytes]]]:
    """Start the agent and both proxies. ``ports``: the inbound proxy's, the caller's upstream, and four for the
    agent.
    """
    public, upstream, http, server, serf, wan = ports
    program = os.environ.get("CONSUL_PROGRAM", "consul")
    address = f"127.0.0.1:{http}"

    def run(name: str, *words: str) -> subprocess.Popen[bytes]:
        with (directory / f"consul-{name}.log").open("w") as log:
            return subprocess.Popen([program, *words], stdout=log, stderr=subprocess.STDOUT)

    flags = {"http-port": http, "server-port": server, "serf-lan-port": serf, "serf-wan-port": wan}
    none = ("-dns-port=-1", "-grpc-port=-1", "-bind=127.0.0.1")
    agent = run("agent", "agent", "-dev", *(f"-{name}={port}" for name, port in flags.items()), *none)
    _register(address, {"Name": "backend", "Port": app_port})
    connect = ("connect", "proxy", "-http-addr", address, "-log-level", "err")
    called = ("-service", "backend", "-service-addr", f"127.0.0.1:{app_port}", "-listen", f"127.0.0.1:{public}")
    return agent, [
        run("server", *connect, *called, "-register"),
        run("client", *connect, "-service", "web", "-upstream", f"backend:{upstream}"),
    ]


def _register(address: str, service: dict[str, object]) -> None:
    """Register a service as soon as the agent responds."""
    request = urllib.request.Request(
        f"http://{address}/v1/agent/service/register", json.dumps(service).encode(), method="PUT"
    )
    deadline = time.monotonic() + READY_S
    while True:
        try:
            with urllib.request.urlopen(request, timeout=5):
                return
        except urllib.error.URLError, OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
