"""Each key of the table has its effect, in Lictor and in Consul."""

import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from dnslib import RCODE

from tests.support.consul.settings.comparison import mismatches
from tests.support.consul.settings.probes import lookup
from tests.support.consul.settings.row import Run
from tests.support.consul.settings.site import ROOT, Site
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


ONLY_LICTOR = pytest.mark.parametrize("site", [pytest.param("lictor", marks=pytest.mark.slow)], indirect=True)
JOINS_A = {"bootstrap": None, "encrypt": KEYS[0], "retry_join": ["127.0.0.1:$port_a_serf"]}


@ONLY_LICTOR
def test_dns_fails_without_servers_only_after_max_stale(site: Site) -> None:
    def result() -> str:
        return str(RCODE[lookup(site, "consul.service.consul").header.rcode])

    site.add_other("a", {"encrypt": KEYS[0]})
    client = JOINS_A | {"server": False}
    site.configure(client | {"dns_config.max_stale": "1s"})
    site.start()
    wait_until(result, equals="NOERROR")
    site.others["a"].stop(signal.SIGKILL)
    wait_until(result, equals="SERVFAIL")
    site.configure(client | {"dns_config.max_stale": "1h"})
    site.put("agent/reload")
    wait_until(result, equals="NOERROR")


@ONLY_LICTOR
def test_raft_multiplier_delays_an_election(site: Site) -> None:
    """Without the key, a server gives up on its leader within 0.65 s. Load can only make that longer."""

    def has_two_voters() -> bool:
        return [row["Voter"] for row in site.get("operator/raft/configuration")["Servers"]] == [True, True]

    def patience_s() -> float:
        wait_until(lambda: site.call("PUT", "kv/key").status == 200)
        began_at = time.monotonic()
        site.others["a"].send_signal(signal.SIGSTOP)
        wait_until(lambda: site.get("status/leader"), equals="")
        site.others["a"].send_signal(signal.SIGCONT)
        return time.monotonic() - began_at

    slow = {"performance.raft_multiplier": 10}
    site.add_other("a", {"encrypt": KEYS[0]} | slow)
    site.configure(JOINS_A | slow)
    site.start()
    wait_until(has_two_voters, ignoring=(OSError,))
    wait_until(lambda: patience_s() > 3)


@ONLY_LICTOR
def test_a_secondary_replicates_with_the_token_in_its_file(site: Site) -> None:
    """A primary that does not set ``primary_datacenter`` itself requires the token."""
    shared = {"encrypt": KEYS[0], "ports.serf_wan": "$port_wan", "acl.enabled": True}
    site.add_other("a", shared | {"datacenter": "a", "acl.tokens.initial_management": ROOT})
    primary = site.others["a"]
    secondary = shared | {"datacenter": "b", "primary_datacenter": "a", "retry_join_wan": ["127.0.0.1:$port_a_wan"]}
    site.configure(secondary | {"acl.tokens.replication": ROOT})
    site.start()
    policy = site.put("acl/policy", {"Name": "global"})
    assert primary.get(f"acl/policy/{policy['ID']}")["Name"] == "global"

    site.configure(secondary | {"acl.tokens.replication": policy["ID"]})
    site.put("agent/reload")
    wait_until(lambda: "token does not exist" in site.get("acl/replication")["LastErrorMessage"])
