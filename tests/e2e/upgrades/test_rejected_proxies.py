"""Proxies of release 0.10.0, which could misread their configuration, are rejected."""

import subprocess
import sys
from pathlib import Path

import pytest

from node.agent.streams.rejected import TOO_OLD
from tests.support.nodes.processes import mesh
from tests.support.nodes.released import V0_10, released
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow


def test_an_old_sidecar_and_an_old_gateway_do_not_start(tmp_path: Path) -> None:
    with mesh(tmp_path, servers=1) as lictor:
        lictor.api().put("/v1/agent/service/register", {"Name": "web", "Connect": {"SidecarService": {}}})
        environment = lictor.environment({"PYTHONPATH": str(released(V0_10))})
        for words in (("connect", "proxy", "-sidecar-for", "web"), ("gateway", "edge")):
            argv = [sys.executable, "-P", "-m", "cli", *words, "-http-addr", lictor.hosts[0]]
            done = subprocess.run(
                argv, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False
            )
            assert done.returncode
            assert TOO_OLD in done.stderr
