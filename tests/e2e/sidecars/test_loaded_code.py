"""A sidecar loads the code for Envoy, redirection, namespaces and workers only if its command line asks."""

import subprocess
import sys

import pytest

from tests.support.nodes.processes import Mesh
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow

OPTIONAL = (
    "cli.commands.connect.envoy",
    "node.api.envoy",
    "proxy.net.namespace",
    "proxy.redirect",
    "proxy.transparent",
    "proxy.workers",
)
PROGRAM = """
import sys
from cli.main import main
code = main()
print(*sys.modules)
sys.exit(code)
"""


@pytest.mark.parametrize(("flags", "expected"), [([], []), (["-workers", "2"], ["proxy.workers"])])
def test_a_whole_run_loads_only_what_its_flags_need(lictor: Mesh, flags: list[str], expected: list[str]) -> None:
    job = ["-register", "-name", "job", "-upstreams", "db", "-drain", "0s", *flags, "--", "true"]
    command = [sys.executable, "-c", PROGRAM, "connect", "-http-addr", lictor.api(0).address, *job]
    environment = lictor.environment()
    done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr
    assert [name for name in OPTIONAL if name in done.stdout.split()] == expected
