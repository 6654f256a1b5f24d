"""Unmodified programs through two sidecars: curl, redis-cli, psql."""

import os
import resource
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.commands.demo.stage import is_listening
from tests.support.apps.postgres import postgres_as
from tests.support.nodes.processes import Mesh, a_free_port, need, running
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.external


@pytest.fixture
def allowed(lictor: Mesh) -> Iterator[Mesh]:
    """A mesh in which ``caller`` may call ``app``."""
    lictor.lictor("intentions", "create", "caller", "app", host=0)
    yield lictor
    lictor.lictor("intentions", "delete", "caller", "app", host=0)
    for host, instance in ((0, "caller-1"), (1, "app-1")):
        lictor.lictor("services", "deregister", "-id", instance, host=host, may_fail=True)


def _through(mesh: Mesh, port: int) -> tuple[str, str]:
    """Stand the app's and the caller's sidecars on different hosts; return (host, port) for the caller's program."""
    mesh.stand("app", "app-1", port=port, host=1)
    mesh.stand("caller", "caller-1", upstreams="backend=app")
    host, _, found = mesh.upstream("caller-1").partition(":")
    return host, found


def _output(*command: str, attempts: int = 50) -> str:
    """Run a program until it succeeds: the caller's sidecar learns of the app's within moments."""
    done: subprocess.CompletedProcess[str] | None = None
    for _ in range(attempts):
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
        if done.returncode == 0:
            return done.stdout
    raise AssertionError(f"{command} failed: {done}")


def test_curl(allowed: Mesh, tmp_path: Path) -> None:
    need("curl")
    (tmp_path / "big").write_bytes(os.urandom(5_000_000))
    port = a_free_port()
    with running([sys.executable, "-m", "http.server", str(port), "--bind", "127.0.0.1", "-d", str(tmp_path)]):
        wait_until(lambda: is_listening(port))
        host, found = _through(allowed, port)
        _output("curl", "-sSf", "--retry", "5", "--retry-all-errors", "--retry-delay", "0", f"http://{host}:{found}/")
        _output("curl", "-sSf", "-o", str(tmp_path / "got"), f"http://{host}:{found}/big")
    assert (tmp_path / "got").read_bytes() == (tmp_path / "big").read_bytes()


_ECHO = """
import socket
server = socket.create_server(("127.0.0.1", {port}), backlog=1024)
held = []
while True:
    connection, _ = server.accept()
    connection.sendall(b"hello")
    held.append(connection)
"""


def test_a_sidecar_raises_its_own_file_limit_but_not_its_programs(allowed: Mesh, tmp_path: Path) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 2000:
        pytest.skip("needs a hard limit of 2,000 descriptors")
    told, count = tmp_path / "told", 300
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, hard))  # what the sidecars inherit
    try:
        allowed.stand("app", "app-1", port=(port := a_free_port()), host=1)
        command = ["sh", "-c", f"ulimit -n > {told}; exec sleep 600"]
        home = allowed.home("caller-1", [{"name": "caller", "port": 0}])
        named = ["-proxy", str(home / "proxy.json"), "-register", "-name", "caller", "-service-id", "caller-1"]
        arguments = [*named, "-upstreams", "backend=app", "-workers", "2", "--", *command]
        allowed.sidecar("caller-1", 0, arguments, {})
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 1024), hard))
    try:
        with running([sys.executable, "-c", _ECHO.format(port=port)]):
            wait_until(lambda: is_listening(port))
            wait_until(lambda: told.exists() and told.read_text() == "128\n")
            host, _, found = allowed.upstream("caller-1").partition(":")
            calls = []
            try:
                for _ in range(count):
                    calls.append(call := socket.create_connection((host, int(found)), 10))
                    assert call.recv(5) == b"hello"
            finally:
                for call in calls:
                    call.close()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_redis_cli(allowed: Mesh, tmp_path: Path) -> None:
    need("redis-server", "redis-cli")
    port = a_free_port()
    server = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", "", "--dir", str(tmp_path)]
    with running(server):
        wait_until(lambda: is_listening(port))
        host, found = _through(allowed, port)
        redis = ["redis-cli", "-h", host, "-p", found]
        wait_until(lambda: subprocess.run([*redis, "ping"], capture_output=True, check=False).stdout == b"PONG\n")
        assert _output(*redis, "set", "who", "lictor") == "OK\n"
        assert _output(*redis, "get", "who") == "lictor\n"
        assert _output(*redis, "--raw", "eval", "return string.rep('x', 3000000)", "0").strip("\n") == "x" * 3_000_000
        # One connection for many requests, pipelined.
        done = subprocess.run([*redis, "--pipe"], input=b"INCR n\r\n" * 5000, capture_output=True, check=False)
        assert b"errors: 0, replies: 5000" in done.stdout, done
        assert _output(*redis, "get", "n") == "5000\n"


def test_psql(allowed: Mesh, tmp_path: Path) -> None:
    need("psql")
    with postgres_as(tmp_path) as port:
        host, found = _through(allowed, port)
        psql = ["psql", "-h", host, "-p", found, "-U", "app", "-d", "postgres", "-At", "-c"]

        def answers() -> bool:
            return subprocess.run([*psql, "select 1"], capture_output=True, check=False).returncode == 0

        wait_until(answers)
        assert _output(*psql, "select sum(n) from generate_series(1, 100000) n") == "5000050000\n"
        assert len(_output(*psql, "select repeat('x', 1000) from generate_series(1, 2000)")) == 2_002_000
