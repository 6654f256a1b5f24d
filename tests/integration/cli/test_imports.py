"""Modules that commands must not import, since imports take most of a command's time."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

SERVING = (
    "asyncio",
    "http.client",
    "aiohttp",
    "cryptography",
    "psutil",
    "rich",
    "yaml",
    "lark",
    "re2",
    "cli.local.cluster.supervisor",
    "node.processes.sidecar.run",
    "node.agent.agent",
    "node.observability.diagnosis.rules",
    "proxy.authz",
    "raftstate.entries",
    "raftstate.state",
)
"""What only agents, proxies and a few commands need. Each takes 10 to 100 ms."""
TYPED = ("msgspec", "dataclasses", "inspect")
"""These come with the stored types, which a command that only prints a response does not need."""

COMMANDS = {
    "kv get key": SERVING + TYPED,
    "kv put key value": SERVING + TYPED,
    "catalog services": SERVING + TYPED,
    "health web": SERVING + TYPED,
    "members": SERVING + TYPED,
    "intention check web api": SERVING + TYPED,
    "config list -kind service-defaults": SERVING + TYPED,
    "session list": SERVING + TYPED,
    "acl token list": SERVING,
    "services list": SERVING,
    "status": SERVING,
    "why web api": SERVING,
    "operator raft list-peers": SERVING,
}
NOT_IN_A_SIDECAR = (
    "psutil",
    "rich",
    "yaml",
    "lark",
    "re2",
    "aiohttp",
    "jwt",
    "grpc",
    "cli.local.cluster.supervisor",
    "node.agent.agent",
    "raftstate.entries",
    "raftstate.state",
)


def _run(program: str, directory: Path, *arguments: str) -> tuple[set[str], str]:
    """Run a program in a new process; return its modules and its stderr."""
    program += "; import json, sys; print(json.dumps(list(sys.modules)))"
    command = [sys.executable, "-c", program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, cwd=directory, timeout=120, check=True)
    return set(json.loads(done.stdout.splitlines()[-1])), done.stderr


@pytest.mark.parametrize("command", COMMANDS)
def test_an_everyday_command_imports_only_what_it_uses(command: str, tmp_path: Path) -> None:
    address = "-http-addr=unix://no-agent"
    loaded, errors = _run("from cli.main import main; main()", tmp_path, *command.split(), address)
    assert "cannot reach an agent" in errors, "the command did not get as far as its request"
    assert not loaded.intersection(COMMANDS[command]), f"find the importer: python -X importtime -m cli {command}"


def test_a_sidecar_starts_without_the_control_plane(tmp_path: Path) -> None:
    loaded, _ = _run("from cli.main import load; load('connect'); import node.processes.sidecar.run", tmp_path)
    assert "proxy.runtime.proxy" in loaded
    assert not loaded.intersection(NOT_IN_A_SIDECAR)
