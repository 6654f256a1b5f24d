"""An agent and sidecars that cannot write logs or output: a full disk, a deleted directory, an unread pipe."""

import os
import shutil
import subprocess
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from cli.api.client import Api
from tests.support.envoy.sidecars import call, echo
from tests.support.nodes.dev_agent import LICTOR, is_ready
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

DROPPED = 'lictor_log_lines_dropped_total{to="stderr"} '


def dropped(url: str) -> float:
    """Return how many lines on stderr were dropped, by a page of metrics."""
    with urllib.request.urlopen(url, timeout=PATIENCE_S) as answer:
        lines = answer.read().decode().splitlines()
    return float(next((line.removeprefix(DROPPED) for line in lines if line.startswith(DROPPED)), 0))


def blocked_pipe() -> tuple[int, int]:
    """Return the ends of a pipe that takes nothing more."""
    unread, pipe = os.pipe()
    os.set_blocking(pipe, False)
    with suppress(BlockingIOError):
        while True:
            os.write(pipe, b"\n" * 4096)
    os.set_blocking(pipe, True)
    return unread, pipe


def test_agents_and_sidecars_survive_unwritable_output(tmp_path: Path) -> None:
    http, dns, server, grpc, admin = free_ports(5)
    address, log, calls = f"127.0.0.1:{http}", tmp_path / "logs" / "lictor.log", tmp_path / "logs" / "calls"
    api = Api(address)
    with ExitStack() as ending:

        def start(output: int, *arguments: str) -> subprocess.Popen[bytes]:
            process = subprocess.Popen([*LICTOR, *arguments], stdout=output, stderr=output)
            ending.callback(process.wait, PATIENCE_S)
            ending.callback(process.terminate)
            return process

        full = os.open("/dev/full", os.O_WRONLY)
        ports = f"ports {{ http = {http} dns = {dns} server = {server} grpc = {grpc} }}"
        agent = start(full, "agent", "-dev", "-hcl", ports, "-log-file", str(log), "-log-rotate-bytes", "2000")
        wait_until(lambda: is_ready(address))

        port = ending.enter_context(echo())
        connect = ("connect", "-http-addr", address, "-service-id")
        api.put("/v1/agent/service/register", {"Name": "api", "Port": port})
        api.put("/v1/agent/service/register", {"Name": "web"})
        callee = start(full, *connect, "api", "-admin-port", str(admin), "-access-log", str(calls))
        unread, pipe = blocked_pipe()
        caller = start(pipe, *connect, "web", "-upstreams", "api", "-access-log", "-")

        def upstream() -> str:
            proxies = [row.get("Proxy") or {} for row in api.get("/v1/agent/services").json().values()]
            ports = [one["LocalBindPort"] for proxy in proxies for one in proxy.get("Upstreams") or ()]
            return f"127.0.0.1:{ports[0]}" if ports else ""

        wait_until(lambda: bool(upstream()) and call(upstream()) == b"one hello\n")
        wait_until(calls.exists)
        shutil.rmtree(log.parent)
        api.put("/v1/agent/reload")  # which is logged
        assert call(upstream()) == b"one hello\n"
        wait_until(lambda: calls.exists() and log.exists(), explain=lambda: "both logs go on")
        assert dropped(f"http://{address}/v1/agent/metrics?format=prometheus") > 0
        assert dropped(f"http://127.0.0.1:{admin}/metrics") > 0

        for process in (caller, callee, agent):
            process.terminate()
            assert process.wait(PATIENCE_S) == 0
        for descriptor in (full, unread, pipe):
            os.close(descriptor)
