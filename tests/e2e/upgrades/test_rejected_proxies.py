"""Proxies of release 0.10.0, which could misread their configuration, are rejected. Other mixtures keep denials."""

import subprocess
import sys
from pathlib import Path

import pytest

from node.agent.streams.rejected import TOO_OLD
from raftstate.model.proxy.sidecar_headers import PROXY_HEADERS
from tests.support.nodes.processes import mesh
from tests.support.nodes.released import V0_10, V0_13, command, released
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow

COUNT_SENT_DENIALS = f"""
from node.agent.proxy_config.older_proxies import Adapter
from raftstate.model.proxy.sidecar_headers import Capabilities
from raftstate.model.rows.catalog import ServiceProxy
from raftstate.model.rows.intention import Intention
denial = Intention("web", "api", action="deny", ports=("admin",))
print(len(Adapter(Capabilities.from_headers({PROXY_HEADERS})).intentions((denial,), ServiceProxy("api"))))
"""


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


def test_an_agent_of_0_13_sends_this_proxy_the_denial_of_a_named_port() -> None:
    assert subprocess.check_output(command(released(V0_13), "-c", COUNT_SENT_DENIALS), text=True) == "1\n"
