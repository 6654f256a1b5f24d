"""The fast import of aiohttp has no side effects, and the expected modules use it."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, ssl
before = dict(os.environ)
from proxy.net.light_aiohttp import aiohttp
assert dict(os.environ) == before
print(aiohttp.connector._SSL_CONTEXT_VERIFIED.cert_store_stats()["x509_ca"])
"""


def test_the_environment_is_unchanged_and_no_ca_certificates_are_loaded() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert done.stdout == "0\n"


ADMIN_PORT = """
from proxy.listeners.socket_store import SocketStore
from proxy.roles.options import SidecarOptions, bind_admin
import proxy.workers.worker
bind_admin(SidecarOptions(admin_port=0), None, SocketStore())
"""
SHARED_METRICS = """
import asyncio, types
from node.processes.sidecar.shared.process import SharedProxy
settings = types.SimpleNamespace(metrics_address=("127.0.0.1", 0))
asyncio.run(SharedProxy(settings, None)._serve_metrics())
"""
READ = """
import sys
print(sys.modules["aiohttp"].connector._SSL_CONTEXT_VERIFIED.cert_store_stats()["x509_ca"])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "begins",
    [ADMIN_PORT, SHARED_METRICS, "import proxy.telemetry.span_export", "import node.processes.sidecar.envoy_run"],
    ids=["admin-port", "shared-metrics", "tracing", "envoy"],
)
def test_sidecars_that_need_aiohttp_use_the_light_import(begins: str) -> None:
    done = subprocess.run([sys.executable, "-c", f"{begins}\n{READ}"], capture_output=True, text=True, check=True)
    assert done.stdout == "0\n"
