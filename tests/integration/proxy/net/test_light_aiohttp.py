"""The fast import of aiohttp has no side effects, and the expected modules use it."""

from __future__ import annotations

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


SIDECAR = """
from cli.main import main
main(["connect", "-service-id", "web", "-http-addr", "127.0.0.1:1", "-wait", "0s"])
"""
READ = """
import sys
print(sys.modules["aiohttp"].connector._SSL_CONTEXT_VERIFIED.cert_store_stats()["x509_ca"])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "begins", [SIDECAR, "import proxy.workers.worker", "import node.processes.sidecar.envoy_run"]
)
def test_sidecars_and_their_workers_use_the_light_import(begins: str) -> None:
    done = subprocess.run([sys.executable, "-c", f"{begins}\n{READ}"], capture_output=True, text=True, check=True)
    assert done.stdout == "0\n"
