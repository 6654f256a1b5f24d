"""Which status checks get while the DNS server is silent."""

import socket
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from tests.support.consul.outputs.agent import agent
from tests.support.consul.outputs.check_targets import accepting, http1, http2, tcp_target
from tests.support.consul.outputs.checks import OK, Case, first_results, run_cases
from tests.support.consul.outputs.comparison import Recording, Subject
from tests.support.nodes.dev_agent import LICTOR, STOP_S
from tests.support.plugins.isolation import is_isolated

SILENT_NAMES = 256
_WITH_OWN_FILES = 'mount --bind "$0/resolv.conf" /etc/resolv.conf && mount --bind "$0/hosts" /etc/hosts && exec "$@"'


def record(program: Sequence[str], directory: Path) -> Recording:
    if not is_isolated():
        pytest.skip("needs root, for a DNS server and /etc/resolv.conf")
    name_server = "127.0.53.1" if tuple(program) == tuple(LICTOR) else "127.0.53.2"
    (directory / "resolv.conf").write_text(f"nameserver {name_server}\noptions timeout:30 attempts:5\n")
    (directory / "hosts").write_text("127.0.0.1 localhost db.internal\n")
    isolated = ["unshare", "--mount", "sh", "-c", _WITH_OWN_FILES, str(directory), *program]
    waiting = [_waiting_check(number) for number in range(SILENT_NAMES)]
    with socket.socket(type=socket.SOCK_DGRAM) as silent:
        silent.bind((name_server, 53))
        with agent(isolated, directory, {"service": {"name": "remote", "checks": waiting}}) as server:
            results = first_results(server, [check["id"] for check in waiting])
            recording = {name: result["status"] for name, result in run_cases(server, _local_cases()).items()}
            recording["checks of silent names"] = sorted({result["Status"] for result in results.values()})
            stopping_at = time.monotonic()
            server.stop()
            recording["stops without being killed"] = time.monotonic() - stopping_at < STOP_S
    return recording


def _waiting_check(number: int) -> dict[str, Any]:
    address = f"app-{number}.example:80"
    target = ({"http": f"http://{address}/"}, {"tcp": address}, {"grpc": address})[number % 3]
    return {"id": f"silent-{number}", "name": "silent", "interval": "3s", "timeout": "1s", **target}


def _local_cases() -> dict[str, Case]:
    cases = {}
    for host in ("localhost", "db.internal", "127.0.0.1"):
        cases[f"HTTP check of {host}"] = Case({"HTTP": f"http://{host}:PORT/"}, tcp_target(http1(OK)))
        cases[f"TCP check of {host}"] = Case({"TCP": f"{host}:PORT"}, tcp_target(accepting))
        cases[f"gRPC check of {host}"] = Case({"GRPC": f"{host}:PORT"}, tcp_target(http2()))
    return cases


SUBJECT = Subject("lookups", record)
