"""Fixtures for py-consul's own tests, which start a Lictor server instead of a Consul container.

`tests.e2e.consul.test_pyconsul_suite` copies this file over the conftest.py of py-consul's source distribution.
That has its own package ``tests``, so this file cannot import ours.
"""

import asyncio
import http.server
import itertools
import threading
import time
import urllib.error
import urllib.request
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from node.config.file import load_config
from node.processes.startup.process import NodeProcess
from node.security.tls.certificates import ensure_local_pki

CONSUL_VERSION = "1.20.6"
"""The version whose answers the tests expect."""
START_S = 60.0
_ports = itertools.count(20_000)
"""The network is the tests' own, so all ports are free. (Here ``tests`` is py-consul's package, not Lictor's.)"""


class Instance(NamedTuple):
    """A server, as py-consul's tests expect it."""

    container: None
    port: int
    version: str


def serve(directory: Path, token: str = "") -> Iterator[int]:
    """Run a server and yield its HTTP port. If a token is given, ACLs are enabled and it is the management token."""
    rpc_port, port = next(_ports), next(_ports)
    (directory / "token").touch(0o600)
    (directory / "token").write_text(token)
    access = 'acl_enabled = true\nacl_token_file = "token"\nacl_default_policy = "allow"\n' if token else ""
    (directory / "cluster.toml").write_text(
        f'[cluster]\n{access}[nodes.server-1]\nrole = "server"\nrpc_port = {rpc_port}\nhttp_port = {port}\n'
        "dns_port = 0\nenable_script_checks = true\n"
    )
    config = load_config(directory / "cluster.toml")
    ensure_local_pki(config)
    loop, over = asyncio.new_event_loop(), asyncio.Event()

    async def run() -> None:
        node = NodeProcess(config, config.node("server-1"), on_stop=lambda why: loop.call_soon_threadsafe(over.set))
        await node.start()
        await over.wait()
        await node.stop()

    thread = threading.Thread(target=loop.run_until_complete, args=(run(),), daemon=True)
    thread.start()
    until = time.monotonic() + START_S
    while not _is_ready(port):
        assert thread.is_alive(), "the server has ended"
        assert time.monotonic() < until, "the server is not ready"
        time.sleep(0.02)
    yield port
    loop.call_soon_threadsafe(over.set)
    thread.join(START_S)


def _is_ready(port: int) -> bool:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/v1/status/ready", timeout=5):
            return True
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False


@pytest.fixture(scope="session", autouse=True)
def checked_address() -> Iterator[None]:
    """Serve the address that the tests' HTTP checks poll, which is Consul's default API address."""

    class Page(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 8500), Page)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield
    server.shutdown()


@pytest.fixture
def consul_instance(tmp_path: Path) -> Iterator[Instance]:
    """A server without access control."""
    for port in serve(tmp_path):
        yield Instance(None, port, CONSUL_VERSION)


@pytest.fixture
def acl_consul_instance(tmp_path: Path) -> Iterator[tuple[Instance, str]]:
    """A server with access control, and its management token."""
    token = str(uuid.uuid4())
    for port in serve(tmp_path, token):
        yield Instance(None, port, CONSUL_VERSION), token


@pytest.fixture
def consul_port(consul_instance: Instance) -> tuple[int, str]:
    """A server's port, and the Consul version that it emulates."""
    return consul_instance.port, consul_instance.version
