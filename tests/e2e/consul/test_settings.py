"""Each key of the table has its effect, in Lictor and in Consul."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.consul.settings.comparison import mismatches
from tests.support.consul.settings.row import Run
from tests.support.consul.settings.site import Site
from tests.support.consul.settings.table import KEYS, RUNS
from tests.support.nodes.agent_process import LICTOR, AgentProcess
from tests.support.nodes.processes import need
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.root  # for the owner of the Unix socket
NOBODY = "127.0.0.1:$port_unused"


def _consul() -> str:
    consul = os.environ.get("CONSUL_PROGRAM", "consul")
    need(consul)
    return consul


@pytest.mark.slow
@pytest.mark.parametrize("run", RUNS, ids=lambda run: run.name)
def test_lictor_has_the_tables_results(run: Run, tmp_path: Path) -> None:
    found = mismatches(run, LICTOR, tmp_path / "site")
    assert not found, "\n".join(found)


@pytest.mark.external
@pytest.mark.parametrize("run", [run for run in RUNS if run.in_old_consul], ids=lambda run: run.name)
def test_consul_has_the_tables_results(run: Run, tmp_path: Path) -> None:
    consul = _consul()
    is_old = "Consul v1.7." in subprocess.check_output([consul, "version"], text=True)
    found = mismatches(run, [consul], tmp_path / "site", is_old=is_old)
    assert not found, "\n".join(found)


@pytest.fixture(
    params=[pytest.param("lictor", marks=pytest.mark.slow), pytest.param("consul", marks=pytest.mark.external)]
)
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Site]:
    with closing(Site(LICTOR if request.param == "lictor" else [_consul()], tmp_path / "site")) as made:
        yield made


def test_an_agent_gives_up_after_retry_max_intervals(site: Site) -> None:
    """With the default interval, it would try for longer than this test waits."""
    client = {"server": False, "bootstrap": None, "encrypt": KEYS[0], "retry_join": [NOBODY]}
    site.configure(client | {"retry_max": 4, "retry_interval": "200ms"})
    with AgentProcess(site.log, "-config-file", str(site.file), program=site.program) as agent:
        assert agent.process.wait(PATIENCE_S) == 1
    assert re.search("max join LAN retry exhausted|cannot join: no server", site.log.read_text())


def test_a_server_gives_up_after_retry_max_wan_intervals(site: Site) -> None:
    """Consul then exits. Lictor logs an error, and keeps serving its own datacenter."""
    server = {"encrypt": KEYS[0], "ports.serf_wan": "$port_wan", "retry_join_wan": [NOBODY]}
    site.configure(server | {"retry_max_wan": 4, "retry_interval_wan": "200ms"})
    with AgentProcess(site.log, "-config-file", str(site.file), program=site.program):
        wait_until(lambda: re.search("max join WAN retry exhausted|giving up after 4 attempts", site.log.read_text()))
